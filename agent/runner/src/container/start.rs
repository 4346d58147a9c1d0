//! Starts a container. This code runs in the runner, the node's process that starts and supervises
//! tasks (the instances of a service).
//!
//! The runner forks a child into new namespaces, and sends it a plan from which the child builds
//! the container. Meanwhile, the runner connects the container's network, and writes a record of
//! the task to the disk. Only then may the child execute the image's program.

use super::{
    cdi, channel,
    channel::ChildCommand,
    helper,
    netlink::namespace::{inside, network_of},
    network::{
        attachment,
        attachment::{address_of, connect, mappings_of, preferred_interface_number, reserve},
        cleanup,
        switch::{ConnectedContainer, SharedSwitch},
        veth::{GATEWAY, HostInterface},
    },
    plan::{ContainerPlan, HostPaths, Network},
    rootfs::{hand_over, resolv_conf},
    rootless::{differences::refuse_options, id_map},
    terminal,
    volumes::{folders, shared_tmpfs},
};
use crate::{
    error::{RunnerError, cannot},
    record::{COPYING_FILES_MARKER, SwitchAttachment, TaskFile, TaskNetwork},
    setup::{
        context::{RunnerContext, StartRequest, StartedTask, TaskResources, record_write_error},
        first_start,
        link_wait::{record_failed_start, until_open},
        ports::{self, ReservedPorts},
    },
    storage::{self, presence},
};
use async_channel::Receiver;
use disco_model::{
    base::{error_chain::with_causes, ids::ClusterId, units},
    network::table::Ipv4Address,
    services::{
        container::{ContainerSpec, ImageConfig},
        runner::{NodeInfo, VOLUMES},
        service::{PortSpec, ServiceSpec},
        task::TaskOrder,
    },
};
use disco_os::{
    helpers,
    own_address::own_address,
    syscall,
    syscall::{HeldChild, ProcessHandle, Program, SIGKILL, wait_for},
    user_namespace::{IdMap, IdRanges, NEW_USER, is_rootless},
};
use futures_lite::{AsyncWriteExt, FutureExt};
use smol::Async;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    net::{IpAddr, Ipv4Addr},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

/// The namespaces that every container gets at the fork. The child creates the cgroup namespace
/// itself.
const BASE_NAMESPACES: i32 = libc::CLONE_NEWNS | libc::CLONE_NEWUTS | libc::CLONE_NEWIPC;

/// A child process that builds a container. Dropping this value kills the child.
struct ChildGuard(Option<u32>);

impl ChildGuard {
    /// Lets the child live on when this guard is dropped.
    fn disarm(&mut self) {
        self.0 = None;
    }

    fn pid(&self) -> u32 {
        self.0.unwrap_or_default()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Some(pid) = self.0 {
            if let Ok(process) = ProcessHandle::of_child(pid) {
                let _ = process.signal(SIGKILL);
            }
            wait_for(pid);
        }
    }
}

/// A container that the runner's child process is still building. Everything else is done: the
/// container has a record and a network. If this value is dropped, the child ends.
pub(crate) struct PendingContainer {
    child: ChildGuard,
    control: UnixStream,
    task: TaskFile,
    context: RunnerContext,
    /// The build order, which is sent to the child when the task's volumes are ready. `None` if it
    /// has been sent already.
    build_command: Option<ChildCommand>,
    /// The full name, the number and the path of each volume.
    volumes: Vec<(String, u64, PathBuf)>,
    cluster: ClusterId,
}

impl PendingContainer {
    /// Completes the start: prepares the volumes, and waits until the image's program runs. This
    /// can take seconds, for example if a large volume is being filled.
    ///
    /// `network_ready` gets a message once the task can reach the services that it depends on.
    /// `must_stop` says whether a stop was requested.
    ///
    /// # Errors
    /// A message for the user that says why the program does not run. After an error, only the
    /// task's record remains.
    pub(crate) async fn finish(
        mut self,
        network_ready: Receiver<()>,
        must_stop: impl Fn() -> bool,
    ) -> Result<(), RunnerError> {
        let result = match self.prepare_volumes().await {
            Ok(()) => {
                wait_and_start_program(
                    &self.task,
                    &self.context,
                    self.control,
                    network_ready,
                    must_stop,
                )
                .await
            }
            failed => failed,
        };

        match result {
            Ok(()) => {
                // The child is now the task's process, so dropping `self` must not kill it.
                self.child.disarm();
                if self.task.order.spec.lasting_folders().next().is_some() {
                    let (tasks, order) = (self.context.tasks, self.task.order);
                    helpers::unblock(move || presence::remember(tasks.runner_folder(), &order))
                        .await;
                }
                Ok(())
            }
            Err(error) => {
                let child = self.child;
                let mut task = self.task;
                let context = self.context;
                let reason = with_causes(&error);
                task.lacks_data = error.is_awaited_by(&task.order);
                let undo = move || {
                    drop(child);
                    cleanup::clean(&mut task);
                    record_failed_start(&context, &mut task, &reason);
                };
                helpers::unblock(undo).await;
                Err(error)
            }
        }
    }

    /// Checks that the task's data is present and applies each volume's `size`, and then tells the
    /// child to start building the container. Does nothing if the child has been told already.
    ///
    /// The checks keep a service from starting on an empty folder when its disk is not mounted.
    async fn prepare_volumes(&mut self) -> Result<(), RunnerError> {
        // The child waits for this command, which is sent on the socket `control` at the end.
        let Some(build_command) = self.build_command.take() else { return Ok(()) };
        let folder = self.context.tasks.folder(self.task.number());
        let (tasks, order) = (self.context.tasks.clone(), self.task.order.clone());
        let builder = self.child.pid();
        helpers::unblock(move || presence::check_folders(tasks.runner_folder(), &order, builder))
            .await?;
        // Check that no other container on this machine writes to the task's bind mounts.
        Box::pin(storage::neighbours::check(runner_folder_of(&folder), self.cluster, &self.task))
            .await?;

        for (name, number, path) in std::mem::take(&mut self.volumes) {
            prepare_volume(&self.task.order, runner_folder_of(&folder), &name, number, path)
                .await?;
        }
        let control = self
            .control
            .try_clone()
            .map_err(cannot("send the container's configuration to its setup process"))?;
        helpers::unblock(move || send_command(&control, &build_command)).await
    }
}

/// Makes one of a task's volumes ready for use: checks its storage and its data, and applies its
/// size limit. `order` describes the task. The volume has this `name` and unique `number`, and is
/// stored at `path`.
async fn prepare_volume(
    order: &TaskOrder,
    runner_folder: &Path,
    name: &str,
    number: u64,
    path: PathBuf,
) -> Result<(), RunnerError> {
    let has_dedicated_disk = order.disks.contains(&number);
    if has_dedicated_disk {
        let path = path.clone();
        helpers::unblock(move || storage::disk::check(&path))
            .await
            .map_err(cannot(format!("use the volume {name}")))?;
    }
    // A mirrored volume is replicated to a second node.
    let path_copy = path.clone();
    let is_mirrored = helpers::unblock(move || storage::paths::is_mirrored(&path_copy)).await;
    if is_mirrored {
        let prepared = storage::mirrored::prepare(path.clone()).await;
        prepared.map_err(cannot(format!("use the volume {name}")))?;
    }
    let checked = (runner_folder.to_owned(), order.clone(), name.to_owned(), path.clone());
    helpers::unblock(move || {
        let (runner, order, name, path) = checked;
        presence::check_volume(&runner, &order, &name, number, &path)
    })
    .await?;

    // A dedicated disk or a mirrored volume has its own file system, which limits its size.
    if has_dedicated_disk || is_mirrored {
        return Ok(());
    }
    let size = order.sizes.get(&number).copied();
    let action = match size {
        Some(bytes) => format!("give the volume {name} a size of {}", units::size(bytes)),
        None => format!("remove the `size` of the volume {name}"),
    };
    storage::prepare(runner_folder.to_owned(), path, number, size).await.map_err(cannot(action))?;
    Ok(())
}

fn send_command(control: &UnixStream, command: &ChildCommand) -> Result<(), RunnerError> {
    channel::send(control, command)
        .map_err(cannot("send the container's configuration to its setup process"))
}

/// Waits until the child has built the container and the task can reach its linked services
/// (`network_ready`), and then lets the child execute the image's program. Returns the child's
/// error, if any. `control` is the connection to the child.
async fn wait_and_start_program(
    task: &TaskFile,
    context: &RunnerContext,
    control: UnixStream,
    network_ready: Receiver<()>,
    must_stop: impl Fn() -> bool,
) -> Result<(), RunnerError> {
    // Make the connection asynchronous, for the waits below.
    let control = Async::new(control).map_err(cannot("wait for its links"))?;

    // An NFS server that stops answering would block the child for ever. So if the container mounts
    // NFS, check every second whether the task must stop. Without NFS, just wait for the child.
    let stopped = async {
        while task.order.spec.container.as_ref().is_some_and(|container| container.has_nfs()) {
            async_io::Timer::after(Duration::from_secs(1)).await;
            if must_stop() {
                return Err("it was stopped before its files were ready".into());
            }
        }
        std::future::pending().await
    };
    channel::wait_until_built(&control).or(stopped).await?;
    // The container is built, so it has finished copying any files from the container that it
    // replaces. Remove the marker file which says that the copying is in progress.
    let folder = context.tasks.folder(task.number());
    let marker = folder.join(COPYING_FILES_MARKER);
    let (record, task_folder) = (task.clone(), folder.clone());
    helpers::unblock(move || {
        let _ = std::fs::remove_file(marker);
        resolv_conf::update_before_start(&record, &task_folder);
    })
    .await;
    until_open(task, network_ready).await;
    // Save a summary of the files in any new volumes. By comparing with it, the runner later
    // notices when the program begins to initialize a volume, as a database does.
    let import_targets = first_start::save_baseline(task, &folder).await;
    context.imports.admit(task, import_targets).await?;
    // This byte lets the program start. If the child has failed already, its answer says why.
    let _ = (&control).write_all(&[1]).await;
    channel::wait_for_exec(control.into_inner().map_err(cannot("wait for its program"))?).await
}

/// Begins to start a task in a container: assigns its ports, plans the container, forks the child
/// that builds it, connects its network and writes its record. Blocks the thread until then. The
/// caller completes the start with `PendingContainer::finish`.
///
/// `last_run` is the record of the task's previous run, whose ports are reused if possible.
/// `used_ports` are the node's ports that running tasks have.
///
/// # Errors
/// A message for the user that says why the container cannot start. In that case, only its own
/// files are left of the container.
pub(crate) fn start(
    node: &NodeInfo,
    context: &RunnerContext,
    switch: &SharedSwitch,
    request: StartRequest,
    mut last_run: Option<TaskFile>,
    used_ports: &BTreeSet<u16>,
) -> Result<(StartedTask, PendingContainer), RunnerError> {
    let order = &request.order;
    let (Some(container), Some(image)) = (&order.spec.container, &request.image) else {
        return Err("the configuration of its image is missing".into());
    };
    let preferred_link = interface_number_for(node, order, last_run.as_ref());
    if let Some(last_run) = &mut last_run {
        // Clean up after the last run, in case the runner was killed before it could do so.
        cleanup::clean(last_run);
    }
    let host = own_address(&node.host);
    let earlier_ports = last_run.map(|task| task.ports).unwrap_or_default();
    let ports = assign_ports(&order.spec, container, host, &earlier_ports, used_ports)?;
    let mut plan = plan_container(node, &request, container, image, &ports)?;
    let mut switch_address = order.address;
    if plan.root.is_rootless {
        refuse_options(&order.spec, container, context.cgroups.is_some())?;
        switch_address = replace_veth_by_spare_address(&mut plan, switch, host)?.or(order.address);
    }
    let (shared_network, mut switched) = match order.shares_network_with {
        Some(owner) => {
            let (network, switched) = attachment::join(&mut plan, &context.tasks, owner)?;
            (Some(network), switched)
        }
        None => (None, None),
    };
    let gateway = if container.host_network { Ipv4Addr::LOCALHOST } else { GATEWAY };
    plan.resolve_host_gateway(&gateway.to_string());

    let folder = context.tasks.folder(order.number);
    let volumes = locate_volumes(node, order, runner_folder_of(&folder))?;

    plan.root.previous_container = hand_over::previous_container(&context.tasks, order)?;
    let mut resources = TaskResources::create(context, order, request.restarts, None)?;
    plan.process.nice = resources.nice(&order.spec);
    limit_processes(&mut resources, context, container, request.restarts);
    plan.root.host_paths = host_paths_of(context, &resources.folder, node);
    let namespaces = new_namespaces(container, shared_network.as_ref());
    if plan.root.is_rootless {
        id_map::choose(&mut plan, order, image, &context.tasks)
            .inspect_err(|_| resources.remove_cgroup(context))?;
    }
    let has_tmpfs = acquire_shared_tmpfs(node, order, &mut plan)
        .inspect_err(|_| resources.remove_cgroup(context))?;
    let tmpfs_holder = has_tmpfs.then(|| order.clone());

    let mappings = mappings_of(&order.spec, &ports, host);
    let forked =
        fork_builder(&mut resources, &mut plan, namespaces, host, preferred_link, shared_network);
    let result = forked.and_then(|builder| {
        if let Some(address) = switch_address {
            let wants_ipv6 = attachment::wants_ipv6(&request.order);
            let plug =
                ConnectedContainer { pid: builder.child.pid(), address, mappings, wants_ipv6 };
            switched = Some(attachment::plug_in(switch, &resources, &request.order, plug, host)?);
        }
        let setup = TaskSetup { request, plan, ports, volumes, host, switched };
        record_and_connect(node, context, &resources, builder, setup)
    });
    match result {
        Ok((pending, process, reserved)) => {
            let task = pending.task.clone();
            Ok((StartedTask { task, process, output: resources.output, reserved }, pending))
        }
        Err(error) => {
            if let Some(order) = tmpfs_holder {
                shared_tmpfs::release(node.node, &order);
            }
            resources.remove_cgroup(context);
            Err(error)
        }
    }
}

/// Returns the number that the task's network interface on the machine should get if it is free.
/// That is a hash of the task and the node, unless `last_run` was never cleaned up and so still has
/// a number.
fn interface_number_for(node: &NodeInfo, order: &TaskOrder, last_run: Option<&TaskFile>) -> u16 {
    match last_run.and_then(|task| task.network.as_ref()) {
        Some(network) => network.link,
        None => preferred_interface_number(order.number.0, node.node),
    }
}

/// Applies the container's limit on the number of processes, if it has one. If this node cannot do
/// that, writes a warning to the task's log, but not again after `restarts`.
fn limit_processes(
    resources: &mut TaskResources,
    context: &RunnerContext,
    container: &ContainerSpec,
    restarts: u32,
) {
    let Some(max) = container.pids_max else { return };
    let is_enforced = resources.limit_processes(context, max);
    if !is_enforced && restarts == 0 {
        resources
            .write_to_log("this node cannot limit the number of processes: `pids` is not enforced");
    }
}

/// Computes the configuration of the container for `request`, except for the parts that need its
/// network or the node's folders. `ports` maps each declared port to the node's port.
fn plan_container(
    node: &NodeInfo,
    request: &StartRequest,
    container: &ContainerSpec,
    image: &ImageConfig,
    ports: &BTreeMap<u16, u16>,
) -> Result<ContainerPlan, RunnerError> {
    let order = &request.order;
    let machine = rustix::system::uname();
    // `spec.deploy` is set for a helper service that deploys from a git repository
    // (`cluster.deploy`). Several of these share the node's network, so replace their declared
    // ports with free ones.
    let with_free_ports = order.spec.deploy.as_ref().map(|_| {
        let mut order = order.clone();
        order.spec.ports.iter_mut().for_each(|spec| spec.port = ports[&spec.port]);
        order
    });
    let mut plan = ContainerPlan::new(
        image,
        with_free_ports.as_ref().unwrap_or(order),
        &request.secrets,
        container,
        node,
        &machine.nodename().to_string_lossy(),
    )?;
    // `plan.root` has the settings for the container's file system and namespaces.
    plan.root.cdi = cdi::resolve(&Vec::from_iter(order.spec.cdi_devices()))?;
    plan.process.add_cdi_edits(&plan.root.cdi);
    plan.root.is_rootless = is_rootless();
    // This label lets a search of the machine's containers see which service this one belongs to.
    plan.root.service_label =
        storage::neighbours::container_label(node.cluster, &order.service, &container.image.name);
    Ok(plan)
}

/// A rootless node cannot create a veth pair to the machine. So if `plan` has one, gives the
/// container a spare address at the `switch` instead, and returns that address. The switch is the
/// network namespace that routes between containers, and `host` is the node's IP address.
fn replace_veth_by_spare_address(
    plan: &mut ContainerPlan,
    switch: &SharedSwitch,
    host: IpAddr,
) -> Result<Option<Ipv4Address>, RunnerError> {
    if !matches!(plan.root.network, Network::Veth { .. }) {
        return Ok(None);
    }
    let spare = switch.lock().spare_address(host).map_err(cannot("connect its network"))?;
    plan.root.network = Network::RootlessSpare(spare);
    Ok(Some(spare))
}

/// Returns the clone(2) flags for the namespaces that `container` gets for itself.
fn new_namespaces(container: &ContainerSpec, shared_network: Option<&File>) -> i32 {
    let mut namespaces = BASE_NAMESPACES;
    if !container.host_pids {
        namespaces |= libc::CLONE_NEWPID;
    }
    if !container.host_network && shared_network.is_none() {
        namespaces |= libc::CLONE_NEWNET;
    }
    namespaces
}

/// Acquires the tmpfs of each in-memory volume of the task, and adds it to the volume's mount in
/// `plan`. Returns whether there is any, which must then be released if the start fails.
fn acquire_shared_tmpfs(
    node: &NodeInfo,
    order: &TaskOrder,
    plan: &mut ContainerPlan,
) -> Result<bool, RunnerError> {
    let mut tmpfs_by_path = shared_tmpfs::acquire(node.node, order)
        .map_err(cannot("make its shared tmpfs"))
        .inspect_err(|_| shared_tmpfs::release(node.node, order))?;
    let has_tmpfs = !tmpfs_by_path.is_empty();
    for mount in &mut plan.root.mounts {
        mount.tmpfs = tmpfs_by_path.remove(&mount.path);
    }
    Ok(has_tmpfs)
}

/// The forked child that will build a container.
struct Builder {
    /// The machine's end of the container's veth pair, if it has one.
    interface: Option<HostInterface>,
    control: UnixStream,
    child: ChildGuard,
}

/// What the runner has decided about a task by the time that its child is forked.
struct TaskSetup {
    request: StartRequest,
    plan: ContainerPlan,
    /// The node's port for each declared port.
    ports: BTreeMap<u16, u16>,
    /// The full name, the number and the path of each volume.
    volumes: Vec<(String, u64, PathBuf)>,
    /// The node's IP address.
    host: IpAddr,
    /// The container's connection to the namespace that routes between containers, if any.
    switched: Option<SwitchAttachment>,
}

/// Writes the task's record, gives the task the files of those that it replaces, and connects its
/// network. Also returns a handle for its process, and the ports that are reserved for it.
fn record_and_connect(
    node: &NodeInfo,
    context: &RunnerContext,
    resources: &TaskResources,
    builder: Builder,
    setup: TaskSetup,
) -> Result<(PendingContainer, ProcessHandle, ReservedPorts), RunnerError> {
    let Builder { child, control, interface } = builder;
    let TaskSetup { request, plan, ports, volumes, host, switched } = setup;
    let mut build_command = Some(ChildCommand::Build(Box::new(plan)));

    // The child builds the container when it gets `build_command`. Send that now, unless the task
    // has volumes or bind mounts, which must be checked first, or takes over another task's files.
    let order = &request.order;
    let has_data = !volumes.is_empty()
        || order.spec.data_folders().next().is_some()
        || order.spec.host_paths().next().is_some();
    let is_ready = !has_data && order.inherits_files_from.is_empty();
    // Read the details of the child's process first. Once the child has its command, it may fail
    // and exit at any moment.
    let (mut task, process) = resources.build_record(node, request, child.pid(), ports)?;
    if is_ready && let Some(build_command) = build_command.take() {
        send_command(&control, &build_command)?;
    }

    // Record how the container is connected: to the namespace that routes between containers
    // (`switched`), or by a veth pair to the machine. `host` is the node's address, and `own` is
    // the container's.
    task.switch_attachment = switched;
    task.network = interface.as_ref().map(|interface| TaskNetwork {
        link: interface.number,
        address: host.to_string(),
        own: Some(interface.address.to_string()),
    });
    // If files will be copied from another task or volume, write a marker file. It tells a
    // restarted runner that the copying has not finished.
    if task.order.inherits_data() {
        std::fs::write(resources.folder.join(COPYING_FILES_MARKER), [])
            .map_err(record_write_error)?;
    }
    context.tasks.write(&task).map_err(record_write_error)?;

    // Take over files only now, because the next runner would delete a folder without a record.
    let reserved = reserve(&task);
    if let Err(error) = hand_over::take_files(&context.tasks, &task.order)
        .and_then(|()| connect(resources, &task, interface))
    {
        cleanup::clean(&mut task);
        return Err(error);
    }

    let (context, cluster) = (context.clone(), node.cluster);
    let pending =
        PendingContainer { child, control, task, context, build_command, volumes, cluster };
    Ok((pending, process, reserved))
}

/// Chooses a port of the node for each port that the service `spec` declares, and returns them by
/// declared port. `host` is the node's address. The `earlier_ports` of the task's last run are
/// reused if possible, and the `used_ports` of running tasks are avoided.
fn assign_ports(
    spec: &ServiceSpec,
    container: &ContainerSpec,
    host: IpAddr,
    earlier_ports: &BTreeMap<u16, u16>,
    used_ports: &BTreeSet<u16>,
) -> Result<BTreeMap<u16, u16>, RunnerError> {
    let address =
        |port: &PortSpec| if container.host_network { host } else { address_of(port, host) };
    let is_remapped = |port: &&PortSpec| port.public.is_some_and(|public| public != port.port);
    if container.host_network
        && let Some(port) = spec.ports.iter().find(is_remapped)
    {
        return Err(format!(
            "it uses the node's network, so its port {} cannot be remapped: leave out `public`",
            port.port
        )
        .into());
    }

    // In the node's network, the program binds the declared port itself, so no other port can be
    // chosen. The exception is Disco's own service for deploying from git (`spec.deploy`), which
    // can be told its port.
    let binds_declared_ports = container.host_network && spec.deploy.is_none();
    if !binds_declared_ports {
        return Ok(ports::assign(&spec.ports, address, earlier_ports, used_ports)?);
    }
    // Still check that the public ports are free, and fail now if not. Otherwise the program would
    // keep crashing, and seize the port as soon as the other program lets go of it.
    let public: Vec<PortSpec> =
        spec.ports.iter().filter(|port| port.public.is_some()).cloned().collect();
    ports::assign(&public, address, earlier_ports, used_ports)?;
    Ok(spec.ports.iter().map(|port| (port.port, port.port)).collect())
}

/// Returns the name, the unique number and the path of each named volume in a task's `order`.
///
/// If the task has volumes and the node stores them on a separate disk, also mounts that disk. Call
/// this before the fork, because the child cannot see later mounts.
fn locate_volumes(
    node: &NodeInfo,
    order: &TaskOrder,
    runner_folder: &Path,
) -> Result<Vec<(String, u64, PathBuf)>, RunnerError> {
    let mut volumes = Vec::new();
    for (name, &number) in order.spec.stateful_mounts().zip(&order.volumes) {
        let is_bind_mount = name.starts_with('/');
        if !is_bind_mount {
            let path = folders::path_of(runner_folder, node.cluster, name, number)?;
            volumes.push((name.to_owned(), number, path));
        }
    }
    if !volumes.is_empty() {
        storage::device::ensure_mounted(
            &runner_folder.join(VOLUMES),
            node.volumes_device.as_deref(),
        )?;
    }
    Ok(volumes)
}

/// Forks the child that will build the container into new `namespaces`, and into `shared_network`
/// if it uses another task's network.
///
/// If `plan` has a veth pair between the container and the machine, also creates that pair, and
/// adds its addresses to `plan`. The machine's end gets the number `preferred_interface` if that is
/// free. `host` is the node's IP address.
fn fork_builder(
    resources: &mut TaskResources,
    plan: &mut ContainerPlan,
    namespaces: i32,
    host: IpAddr,
    preferred_interface: u16,
    shared_network: Option<File>,
) -> Result<Builder, RunnerError> {
    let tty = plan.root.options.tty;
    if tty {
        terminal::connect(resources)?;
    }
    // `program` is the command that the child will execute, a new instance of this executable. It
    // also holds the child's end of a socket pair. `control` is our end.
    let (mut program, control) = helper::program(namespaces.cast_unsigned(), tty)?;
    let child = if plan.root.is_rootless {
        fork_rootless(resources, &mut program, plan.root.id_map(), shared_network.as_ref())?
    } else if let Some(network) = shared_network {
        // To share a network, fork from inside its namespace.
        let fork_result = inside(&network, || Ok(resources.fork(&program)))
            .map_err(cannot("enter the network that it shares"))?;
        fork_result?
    } else {
        resources.fork(&program)?
    };
    let guard = ChildGuard(Some(child.pid));
    let pid = child.pid;
    // The child has paused since the fork. Let it execute.
    child.release().map_err(|failure| {
        cannot(format!("start the process that sets up the container ({:?})", failure.step))(
            failure.source,
        )
    })?;
    // `program` holds our copy of the child's end of the connection. Close that copy, or we would
    // never notice when the child closes its end.
    drop(program);

    let interface = match &mut plan.root.network {
        // These kinds of network need no veth pair to the machine. `Cluster` and `RootlessSpare`
        // are connected to the namespace that routes between the node's containers instead.
        Network::Host | Network::Off | Network::Cluster(_) | Network::RootlessSpare(_) => None,
        Network::Veth { address, address_6 } => {
            let interface = HostInterface::connect_container(
                &network_of(pid).map_err(cannot("find its network"))?,
                preferred_interface,
                host,
            )?;
            (*address, *address_6) =
                (interface.address.octets(), interface.address_6.map(|address| address.octets()));
            Some(interface)
        }
    };
    Ok(Builder { interface, control, child: guard })
}

/// On a node without root, forks the child into a user namespace with the id mapping `map`. The
/// node's user is root in there (`IdMap::Root`), or keeps its own uid (`IdMap::KeepId`). The
/// returned child is paused until the caller releases it.
///
/// `shared_network` is the network namespace of another container, which can be entered only from
/// that container's user namespace. So the child joins that user namespace, or gets one nested in
/// it if it needs a different mapping.
fn fork_rootless(
    resources: &mut TaskResources,
    program: &mut Program,
    map: IdMap,
    shared_network: Option<&File>,
) -> Result<HeldChild, RunnerError> {
    let ranges = IdRanges::find()?;
    // Forks the child, with `flags` added to the clone(2) flags that the caller has put in
    // `program`.
    let mut fork = |flags: i32| {
        let isolation = program.isolation.as_mut().expect("`helper::program` sets it");
        isolation.namespaces |= flags.cast_unsigned();
        resources.fork(program)
    };
    let Some(network) = shared_network else {
        let child = fork(NEW_USER)?;
        ranges.write_id_maps(child.pid, map)?;
        return Ok(child);
    };
    let cannot_enter = || cannot("enter the network that it shares");
    // `inside` runs a closure in a temporary process that has entered the other container's user
    // and network namespaces. Our uid in there shows which id mapping that container has.
    let uid_in_other = inside(network, || Ok(syscall::effective_uid())).map_err(cannot_enter())?;
    let other_map = if uid_in_other == 0 { IdMap::Root } else { IdMap::KeepId };
    // Fork from such a temporary process. `CLONE_PARENT` makes the container a child of the runner
    // instead. The two `?` are for entering the namespaces and for the fork.
    let flags = libc::CLONE_PARENT | if map == other_map { 0 } else { NEW_USER };
    let child = inside(network, || Ok(fork(flags))).map_err(cannot_enter())??;
    if map != other_map {
        inside(network, || ranges.write_nested_id_maps(child.pid, map, other_map))
            .map_err(cannot_enter())?;
    }
    Ok(child)
}

/// Returns the runner's folder, given the folder of a task.
fn runner_folder_of(task: &Path) -> &Path {
    task.parent().unwrap_or(task)
}

/// Collects the node's paths that the child needs to build a container. `task` is the task's
/// folder.
pub(super) fn host_paths_of(context: &RunnerContext, task: &Path, node: &NodeInfo) -> HostPaths {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let runner = runner_folder_of(task);
    let volumes = text(&folders::folder_of(runner, node.cluster));
    HostPaths {
        runner: text(runner),
        task: text(task),
        protected: context.private_folders.iter().map(|path| text(path)).collect(),
        volumes,
        shared_files: text(&super::volumes::shared_files::folder_of(runner, node.node)),
        daemon: text(&context.daemon),
        runner_pid: std::process::id(),
    }
}
