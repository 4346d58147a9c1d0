//! The interface between the commands that create and change a cluster's machines, and the provider
//! that supplies these machines, such as AWS or a list of SSH hosts.

use super::{Project, scale_down};
use crate::{
    cluster::client::ManagerList,
    folder::{
        context::{ClusterFile, Context},
        programs::Program,
    },
    install::target::SshTarget,
    project::{
        access::AccessChanges,
        intent::{Finding, PlannedSteps, PreflightReport},
        options::Options,
    },
    terminal::message::Failure,
};
use disco_core::logic::state::ClusterBackup;
use disco_model::{base::ids::ClusterId, network::open_port::RuleCount};
use disco_os::digest::Digest;
use disco_provider::Provider;
use proto::{Spawner, v1};
use serde_json::Value;
use std::collections::BTreeMap;

/// Whether a change of the nodes' permission to create disks is only shown, or carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Plan,
    /// Like `Plan`, but only a limit that is too small counts as a change.
    Check,
    Apply,
}

/// The operations that differ between the providers. `provider/` has one implementation for each
/// provider.
///
/// The steps of client.js can be repeated: each one first checks what has already been done.
#[tonic::async_trait(?Send)]
pub trait ProviderBackend: Sync {
    /// Returns the provider's driver from the `agent` library. The nodes use the same driver.
    ///
    /// # Errors
    /// The provider's file in `.disco/` is missing or damaged, or its settings are invalid.
    fn machines(
        &self,
        context: &Context,
        id: ClusterId,
        cluster: &ClusterFile,
    ) -> Result<Box<dyn Provider>, Failure>;

    /// Stores what client.js says about the machines. Called before any machine is changed, so that
    /// `disco destroy` finds them all.
    fn take_options(&self, _context: &Context, _options: &Options) -> Result<(), Failure> {
        Ok(())
    }

    /// Stores the options that `init()` returned, and prepares to continue an interrupted
    /// bootstrap.
    async fn pick_up(&self, project: &mut Project, options: &Options) -> Result<(), Failure> {
        project.take_options(options)
    }

    /// Whether an interrupted `disco destroy` has already terminated all machines. If so, only
    /// files in `.disco/` are left to remove.
    fn is_half_removed(&self, _context: &Context) -> Result<bool, Failure> {
        Ok(false)
    }

    /// The managers' addresses that this machine can reach.
    fn addresses(
        &self,
        _project: &mut Project,
        _status: &v1::Status,
        managers: &ManagerList,
    ) -> Result<Vec<String>, Failure> {
        Ok(managers.addresses.clone())
    }

    /// Implements `cluster.set_key_pair()` of client.js, which names the SSH keys for the machines.
    async fn set_key_pair(
        &self,
        project: &mut Project,
        private: &str,
        public: &str,
    ) -> Result<(), Failure>;
    /// Implements `cluster.start_instance(args)` of client.js, which provides the first machine.
    async fn start_instance(&self, project: &mut Project, args: &Value) -> Result<Value, Failure>;
    /// Implements `cluster.ssh_install()` of client.js: installs the first node, and gets this
    /// folder's certificate from it.
    async fn ssh_install(&self, project: &mut Project) -> Result<(), Failure>;
    /// Returns an address that stays the same when the leader changes. If the provider has no such
    /// address, returns the first machine's address.
    fn attach_ip(&self, project: &mut Project) -> Result<String, Failure>;
    fn primary_ip(&self, project: &mut Project) -> Result<String, Failure> {
        self.attach_ip(project)
    }

    /// Whether `disco scale` itself installs nodes on machines. Otherwise the leader launches
    /// machines.
    fn scales_from_here(&self) -> bool {
        false
    }

    /// Returns the nodes whose backups may be deleted if the cluster is scaled to `nodes` nodes.
    fn endangered<'a>(
        &self,
        _context: &Context,
        status: &'a v1::Status,
        nodes: u32,
    ) -> Result<Vec<&'a v1::Node>, Failure> {
        Ok(scale_down::endangered(status, nodes))
    }

    /// Changes the number of the cluster's nodes to `nodes`. With `options`, also updates the
    /// cluster's settings to those from client.js.
    async fn scale(
        &self,
        project: &mut Project,
        options: Option<&Options>,
        nodes: u32,
    ) -> Result<v1::WriteReply, Failure>;

    /// If the cluster does not answer, starts its nodes again.
    async fn revive(&self, project: &mut Project) -> Result<(), Failure>;

    /// Gets a certificate for this folder from a machine of its running cluster. Never creates a
    /// cluster.
    async fn readmit(&self, project: &mut Project) -> Result<(), Failure>;

    /// Checks that the provider lists this cluster's machines, before they are terminated. With
    /// another account's credentials the list would be empty, as if all machines were already gone.
    async fn check_is_visible(&self, _project: &mut Project) -> Result<(), Failure> {
        Ok(())
    }

    /// Describes each disk with data that `destroy` deletes. Asks the provider, not the cluster.
    fn data_disks(&self, _context: &Context) -> Result<Vec<String>, Failure> {
        Ok(Vec::new())
    }

    /// How `disco bootstrap` would change who may reach the nodes' port.
    fn access_changes(&self, _: &Context, _: &Options) -> Result<AccessChanges, Failure> {
        Ok(AccessChanges::default())
    }

    /// Whether the provider's firewall keeps devices from reaching the nodes' port.
    fn is_closed_to_devices(&self, _: &Context) -> Result<bool, Failure> {
        Ok(false)
    }

    /// Opens the nodes' port to all addresses, so that no later command closes it again.
    fn open_to_devices(&self, _: &Context) -> Result<(), Failure> {
        Ok(())
    }

    /// Closes the nodes' port to `ranges`, which were taken from
    /// [`Project::ranges_to_close_at_end`].
    fn close_access(&self, _: &mut Project, _ranges: &[String]) -> Result<(), Failure> {
        Ok(())
    }

    /// Whether no machine is left to terminate.
    fn is_gone(&self, _project: &mut Project) -> Result<bool, Failure> {
        Ok(false)
    }

    /// Ends the machines that this folder manages. Anything that does not belong to the cluster
    /// keeps running. Returns one message for each thing that is left running.
    async fn destroy(&self, project: &mut Project) -> Result<Vec<String>, Failure>;

    /// Whether `destroy` ends this node. It does not end nodes that were installed by hand or from
    /// another folder.
    fn ends(&self, _context: &Context, node: &v1::Node) -> Result<bool, Failure> {
        Ok(node.instance.is_some())
    }

    /// Replaces the program of the runner (the process that runs a node's tasks) on a machine where
    /// only root may do that. If the machine has no copy of the new program, this sends `program`;
    /// if `program` is `None`, a missing copy is an error. If `disco` cannot log in to such
    /// machines, this function returns instructions for the user instead.
    ///
    /// # Errors
    /// The program was not replaced. The tasks keep running.
    async fn renew_runner(
        &self,
        _context: &Context,
        _node: &v1::Node,
        _digest: &Digest,
        _program: Option<&Program>,
    ) -> Result<Option<String>, Failure> {
        Ok(Some(
            "run `sudo discod runner --renew /run/disco/runner.sock` there, with the new discod"
                .into(),
        ))
    }

    /// Lists the changes that someone other than Disco has made to the cluster's provider
    /// resources, one line for each change.
    fn drift(&self, _context: &Context) -> Result<Vec<String>, Failure> {
        Ok(Vec::new())
    }

    /// Where possible, repairs provider resources that were changed outside of Disco. Returns one
    /// line for each repair. `status` is the cluster's.
    fn repair(&self, _context: &Context, _status: &v1::Status) -> Result<Vec<String>, Failure> {
        Ok(Vec::new())
    }

    /// What [`ProviderBackend::change_ports`] would do, as lines of a plan. `ports`: the ports that
    /// the services want open, as the cluster reports them.
    fn port_changes(
        &self,
        _context: &Context,
        _ports: Option<&v1::OpenPorts>,
    ) -> Result<Vec<v1::PlannedChange>, Failure> {
        Ok(Vec::new())
    }

    /// How many of the firewall's rules these `ports` need, and how many it has room for. `None`:
    /// no limit is known.
    fn rule_count(
        &self,
        _context: &Context,
        _ports: Option<&v1::OpenPorts>,
    ) -> Result<Option<RuleCount>, Failure> {
        Ok(None)
    }

    /// Opens the ports that the services request to all addresses, and closes the other ports.
    /// Returns what has changed.
    fn change_ports(
        &self,
        _context: &Context,
        _ports: Option<&v1::OpenPorts>,
    ) -> Result<Vec<v1::PlannedChange>, Failure> {
        Ok(Vec::new())
    }

    /// Lets the nodes create and move the declared disks, but no larger ones. Returns the change as
    /// a line of a plan, or `None` if none is needed. Only `Mode::Apply` carries it out.
    fn permit_disks(
        &self,
        _: &Context,
        _: v1::WantedDisks,
        _: Mode,
    ) -> Result<Option<v1::PlannedChange>, Failure> {
        Ok(None)
    }

    /// Creates the backup bucket that `to: "s3"` asks for, and lets the nodes use it. Returns
    /// messages for the user, or `None` if this folder cannot create buckets.
    fn make_bucket(&self, _: &Context, _name: &str) -> Result<Option<Vec<String>>, Failure> {
        Ok(None)
    }

    /// Returns an AWS client with the user's credentials, or `None` for another provider. A restore
    /// uses it to read a bucket before there is a cluster.
    fn aws_client(&self, _: &Context, _: &Options) -> Result<Option<sigv4_ec2::Client>, Failure> {
        Ok(None)
    }

    /// Returns the SSH logins of the servers that exist before a bootstrap. A restore looks for
    /// backups on them.
    fn servers(
        &self,
        _: &Context,
        _: &Options,
        _: &PlannedSteps,
    ) -> Result<Vec<SshTarget>, Failure> {
        Ok(Vec::new())
    }

    /// Prepares a restore from the buckets that Disco created for `to: "s3"`: lets the new nodes
    /// read them, and points the backup to the new cluster's bucket. Returns an AWS client with the
    /// user's credentials, which can read the old buckets.
    fn adopt_buckets(
        &self,
        _: &mut Project,
        _: &mut ClusterBackup,
    ) -> Result<Option<sigv4_ec2::Client>, Failure> {
        Ok(None)
    }

    /// The price of `nodes` machines, as text for the user. `args`: the arguments of
    /// `start_instance`. Returns `None` if the machines cost nothing.
    fn bill(&self, _args: &Value, _nodes: u32) -> Option<String> {
        None
    }

    /// What this many machines of the existing cluster cost, in a few words; `None` if that is not
    /// known.
    fn price(&self, _context: &Context, _nodes: u32) -> Option<String> {
        Some("at no cost".into())
    }

    /// Checks all that can be checked before the first bootstrap, on this machine and in the
    /// provider's account. Changes nothing.
    async fn examine(
        &self,
        _context: &Context,
        _options: &Options,
        _intent: &PlannedSteps,
    ) -> PreflightReport {
        PreflightReport::default()
    }

    /// For `disco doctor`: checks the machines that exist before a bootstrap. It may log in to
    /// them, but changes nothing.
    async fn examine_machines(
        &self,
        _context: &Context,
        _spawner: &Spawner,
        _options: &Options,
        _intent: &PlannedSteps,
    ) -> Vec<Finding> {
        Vec::new()
    }

    /// Whether client.js requests a different kind of machine than the cluster launches. Makes no
    /// request to the cloud. For `args`, see [`PlannedSteps::instance_args`].
    fn wants_other_machines(&self, _context: &Context, _options: &Options, _args: &Value) -> bool {
        false
    }

    /// Makes a running cluster launch what client.js asks for from now on.
    async fn change_machines(
        &self,
        _project: &mut Project,
        _options: &Options,
        _args: &Value,
    ) -> Result<(), Failure> {
        Ok(())
    }

    /// Whether client.js chooses the kind of machines.
    fn launches_machines(&self) -> bool {
        false
    }

    /// Whether the first bootstrap needs [`Project::intent`].
    fn checks_intent(&self) -> bool {
        false
    }

    /// Describes the resources that currently cost money. Called after a bootstrap has failed.
    fn billed(&self, _project: &mut Project) -> Vec<String> {
        Vec::new()
    }

    /// Changes the stored launch parameters so that new machines fetch these programs
    /// (architecture, SHA-256). Returns all launch parameters. `None`: machines of this provider
    /// fetch no program.
    fn launches_with(
        &self,
        _context: &Context,
        _programs: &[(String, String)],
    ) -> Result<Option<BTreeMap<String, String>>, Failure> {
        Ok(None)
    }
}
