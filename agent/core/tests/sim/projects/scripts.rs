//! Simulated scripts. A simulated cluster.js is not JavaScript, but a list of services separated by
//! `;`. For example, `web 3 a … redis,data;all every b … -` declares the services `web` and `all`.
//! Calls to a script take time and may fail.
//!
//! Each write made by a hook contains the term in which the hook ran. Some writes are delayed, so
//! another leader may have been elected before they arrive. A write must take effect only in a log
//! entry of its own term.

use crate::{
    cluster::clients::WATCHED,
    counts::Count,
    mutants::Mutant,
    projects::second_project::second,
    rng::Rng,
    services::{changes, containers::VOLUMES, schedules, tasks::BROKEN},
    world::{Event, World, calls::Caller, node::Body},
};
use disco_model::{
    base::{digest::Digest, ids::RequestId},
    command::{Command, ProjectChange},
    io::Input,
    projects::{
        project::ProjectName,
        script::{
            Declaration, HookRegistration, RegistrationKind, ScriptCall, ScriptHook, ScriptReport,
        },
    },
    query::{Answer, Principal, Request, WriteOp},
    services::{
        container::{ContainerSpec, Image, LocalFiles, Mount, MountSource, PackedContent},
        service::{PortSpec, Replicas, ServiceSpec, UpdateSpec},
    },
};
use std::{collections::BTreeMap, rc::Rc};

/// The key to which hooks write their term.
pub const FENCED: &str = "term";
/// The key that a script declares; its value is the script's own text.
pub const DECLARED: &str = "declared";
/// The `update.deadline` of most services, and of all services in the final modules.
pub const UPDATE_DEADLINE_MS: u64 = 300_000;
/// A service that is not in any declaration: only hooks create it.
const EXTRA: &str = "extra";
/// In the text of a script, this word means that the service has no container, and runs a program
/// that is installed on the node.
const NO_CONTAINER: &str = "-";
/// In the text of a script, this word means that the container mounts local files from the script's
/// folder.
const FILES: &str = "./files";
/// The functions that the script registers, in this order.
const REGISTERED: [Count; 3] = [Count::TimersFired, Count::EventsHeard, Count::KeyChangesHeard];

/// Generates random modules. If `wild` is set, services may get a program that always fails.
/// Otherwise all services get the program `final`, which differs from the programs in all earlier
/// modules. If `containers` is set, some services have an image, and some of those services also
/// have volumes.
fn write(
    rng: &mut Rng,
    wild: bool,
    project: &ProjectName,
    containers: bool,
) -> BTreeMap<String, String> {
    let mut lines = Vec::new();
    // Only the first project has the service `all`, because it uses a fixed port.
    let names: &[&str] = if project.is_first() { &["web", "db", "all"] } else { &["web", "db"] };
    for name in names.iter().copied() {
        if rng.chance(200) {
            continue;
        }
        let program = match wild {
            true if rng.chance(150) => BROKEN,
            true => rng.pick(&["a", "b", "c"]).expect("not empty"),
            false => "final",
        };
        let container =
            if containers && name != "all" { container(rng) } else { NO_CONTAINER.into() };
        let copies =
            changes::copies(rng).min(if VOLUMES[..2].iter().any(|name| container.contains(name)) {
                1
            } else {
                u64::MAX
            });
        let copies = if name == "all" { "every".into() } else { copies.to_string() };
        let memory_mib =
            if name == "all" { 0 } else { *rng.pick(&[0, 0, 300, 700]).expect("not empty") };
        let zone =
            if name == "db" { *rng.pick(&["-", "-", "a", "b"]).expect("not empty") } else { "-" };
        let deadline_s = if wild && rng.chance(200) { 5 } else { UPDATE_DEADLINE_MS / 1000 };
        let order = rng.below(2);
        let parallel = rng.between(1, 3);
        let rollback = rng.below(2);
        lines.push(format!(
            "{name} {copies} {program} {order} {parallel} {rollback} {memory_mib} {zone} \
             {deadline_s} {container}"
        ));
    }
    BTreeMap::from([("cluster.js".to_string(), lines.join(";"))])
}

/// Returns the text for a random container: an image and up to two volumes, like `redis,data`, or
/// `NO_CONTAINER`. The image `postgres:17` also gets local files.
fn container(rng: &mut Rng) -> String {
    if rng.chance(200) {
        return NO_CONTAINER.into();
    }
    let image = rng.pick(&["redis", "postgres:16", "postgres:17"]).expect("not empty").to_string();
    let volumes = VOLUMES.iter().filter(|_| rng.chance(450)).take(2);
    let files = (image == "postgres:17").then_some(FILES);
    volumes.chain(&files).fold(image, |text, volume| format!("{text},{volume}"))
}

fn read_container(text: &str) -> Option<Box<ContainerSpec>> {
    let mut parts = text.split(',').map(str::to_owned);
    let image = Image { name: parts.next().filter(|name| name != NO_CONTAINER)?, digest: None };
    let packed = Some(PackedContent { image: Digest::new([1; 32]), layer: Digest::new([2; 32]) });
    let source = |name: String| match name.as_bytes()[0] {
        b'/' => MountSource::Node(name),
        b'.' => MountSource::Local(LocalFiles { packed, ..LocalFiles::new(name) }),
        _ => MountSource::Volume(name),
    };
    let mounts = parts
        .map(|name| Mount {
            path: format!("/in/{name}"),
            read_only: name == FILES,
            source: source(name),
            initial_content: None,
            subpath: None,
            tmpfs: None,
        })
        .collect();
    Some(Box::new(ContainerSpec { mounts, ..ContainerSpec::new(image) }))
}

fn declaration(text: &str) -> Declaration {
    let mut services = crate::machines::load::services(text).unwrap_or_default();
    services.extend(crate::services::memory::services(text));
    services.extend(crate::services::ties::services(text));
    for line in text.split(';').filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [
            name,
            copies,
            program,
            order,
            parallel,
            rollback,
            memory_mib,
            zone,
            deadline_s,
            container,
        ] = words[..]
        else {
            panic!("expected a line of ten words: {line}")
        };
        let number = |word: &str| word.parse::<u64>().expect("it was written as a number");
        let replicas = copies.parse().map_or(Replicas::EveryNode, Replicas::Count);
        // Only the service `all` has a fixed port, because it never has two copies on one node.
        let ports = if name == "all" {
            vec![PortSpec { port: 80, public: Some(8080), udp: false, at: None, scope: None }]
        } else {
            Vec::new()
        };
        let update = UpdateSpec {
            shares_data: None,
            written_start_first: None,
            written_default_deadline: None,
            only: None,
            written_rollback: None,
            start_first: order == "1",
            parallel: number(parallel) as u32,
            rollback: rollback == "1",
            deadline_ms: number(deadline_s) * 1000,
            monitor_ms: None,
        };
        let memory = Some(number(memory_mib) << 20).filter(|bytes| *bytes > 0);
        let cpus_milli = (name == "db").then_some(400);
        let labels = if zone == "-" {
            BTreeMap::new()
        } else {
            BTreeMap::from([("zone".to_string(), zone.to_string())])
        };
        let command = vec![program.into()];
        let container = read_container(container);
        let spec = ServiceSpec {
            command,
            replicas,
            ports,
            update,
            memory,
            cpus_milli,
            labels,
            container,
            ..ServiceSpec::default()
        };
        services.insert(
            name.to_string(),
            if name == schedules::JOB { schedules::schedule(spec) } else { spec },
        );
    }
    Declaration {
        services,
        keys: BTreeMap::from([(DECLARED.to_string(), text.to_string())]),
        ..Declaration::default()
    }
}

impl World {
    pub fn write_modules(&mut self, wild: bool, project: &ProjectName) -> BTreeMap<String, String> {
        write(&mut self.rng, wild, project, self.options.containers)
    }

    pub fn script_called(&mut self, host: usize, life: u64, id: u64, call: ScriptCall) {
        self.note(45, host as u64, || {
            format!("n{host} script {:?} in term {}", call.hook, call.term)
        });
        self.counts.add(Count::ScriptCalls);
        self.counts.add(match &call.hook {
            ScriptHook::Configure => Count::Configured,
            ScriptHook::Leader => Count::LeaderHooks,
            ScriptHook::Follower => Count::FollowerHooks,
            ScriptHook::Eval { .. } => Count::Evaluated,
            ScriptHook::Registered { number, .. } => REGISTERED[*number as usize],
        });
        self.check_is_first_call(&call);
        let project = call.project.clone();
        let generation = self.generation(host, &project);
        let text = call.modules.files.get("cluster.js").cloned().unwrap_or_default();
        let outcome = if self.rng.chance(self.options.task_trouble / 2) {
            self.counts.add(Count::ScriptCallsFailed);
            Err("Error: by chance, at cluster.js:1".to_string())
        } else {
            Ok(match &call.hook {
                ScriptHook::Configure if self.options.team => self.configure_by_chance(&call),
                ScriptHook::Configure => {
                    let mut declared = declaration(&text);
                    if self.options.everyday {
                        declared = crate::projects::everyday::declaration(&text);
                    }
                    if self.options.absences {
                        declared = crate::services::absences::declaration(&text);
                    }
                    if self.options.turns {
                        declared = crate::devices::project::declaration(&text);
                    }
                    call.modules.scope().retain_selected(&mut declared.services);
                    if self.options.secrets && project.is_first() {
                        crate::projects::secrets::declare(&mut declared);
                    }
                    if self.options.public && project.is_first() {
                        crate::network::authority::declare(&mut declared);
                    }
                    if self.options.on_loss {
                        crate::volumes::leases::declare(&mut declared);
                    }
                    crate::volumes::mirrors::declare(&text, &mut declared);
                    crate::cluster::losses::declare(&text, &mut declared);
                    if self.options.ebs {
                        crate::volumes::ebs::declare(&mut declared);
                    }
                    if self.options.links {
                        crate::network::service_links::declare(&mut declared);
                    }
                    if self.options.health {
                        crate::services::health::declare(
                            &mut declared,
                            self.options.waits,
                            self.mutant,
                        );
                    }
                    if self.options.sleep {
                        crate::services::sleep::declare(&mut declared);
                    }
                    ScriptReport {
                        declared: Some(declared),
                        registrations: if self.options.losses || self.options.turns {
                            Vec::new()
                        } else {
                            registrations()
                        },
                        ..ScriptReport::default()
                    }
                }
                ScriptHook::Eval { expression } => {
                    ScriptReport { value: expression.clone(), ..ScriptReport::default() }
                }
                _ => ScriptReport::default(),
            })
        };
        if matches!(
            call.hook,
            ScriptHook::Leader | ScriptHook::Registered { .. } | ScriptHook::Follower
        ) && !self.workload.quiet
        {
            self.write_fenced(host, call.term, call.project);
        }
        let takes = if self.rng.chance(50) { 3_000 } else { 50 };
        self.later(
            (1, takes),
            Event::Scripted {
                host,
                life,
                project,
                generation,
                input: Box::new(Input::ScriptFinished { id, outcome: outcome.map(Box::new) }),
            },
        );
    }

    /// No leader repeats the call for an event, unless the cluster has lost committed entries.
    fn check_is_first_call(&mut self, call: &ScriptCall) {
        let ScriptHook::Registered { number, argument } = &call.hook else { return };
        let may_forget = self.options.ending_is_loss || self.options.ending_is_old;
        if matches!(REGISTERED[*number as usize], Count::EventsHeard) && !may_forget {
            let heard = (call.project.name().to_owned(), argument.clone());
            let is_first = self.workload.events_heard.insert(heard);
            assert!(is_first, "violation: a hook was called twice for {argument}");
        }
    }

    /// Ends the executors of one project, or of all projects.
    pub fn script_ends(&mut self, host: usize, project: Option<ProjectName>) {
        let ended =
            project.map_or_else(|| vec![ProjectName::FIRST, second()], |project| vec![project]);
        for project in ended {
            *self.machines[host].executors.entry(project).or_default() += 1;
        }
    }

    fn generation(&self, host: usize, project: &ProjectName) -> u64 {
        self.machines[host].executors.get(project).copied().unwrap_or_default()
    }

    pub fn scripted(&mut self, host: usize, project: &ProjectName, generation: u64, input: Input) {
        if generation == self.generation(host, project) {
            self.input(host, input);
        }
    }

    fn write_fenced(&mut self, host: usize, term: u64, project: ProjectName) {
        let late = if self.rng.chance(300) { 6_000 } else { 20 };
        self.later((1, late), Event::FencedWrite { host, term, project });
    }

    /// Sends a hook's write from the executor to the daemon on the same machine, even if another
    /// node has become the leader in the meantime.
    pub fn fenced_write(&mut self, host: usize, term: u64, project: ProjectName) {
        if self.workload.quiet {
            return;
        }
        let id = RequestId { client: 2_000 + host as u64, sequence: self.id() };
        let dice = if self.workload.patient { 99 } else { self.rng.below(100) };
        let op = match dice {
            0..8 => WriteOp::Command(Command::ServiceScale {
                name: project.full_name("web"),
                replicas: changes::copies(&mut self.rng) as u32,
            }),
            8..14 => {
                let spec = ServiceSpec {
                    command: vec!["x".into()],
                    replicas: Replicas::Count(1),
                    ..ServiceSpec::default()
                };
                let change = ProjectChange::ServiceSet {
                    name: project.full_name(EXTRA),
                    spec: Box::new(spec),
                };
                WriteOp::Command(Command::Project { project: project.clone(), change })
            }
            14..18 => WriteOp::Command(Command::ServiceRemove(project.full_name(EXTRA))),
            _ => {
                let change = ProjectChange::KvSet {
                    key: FENCED.into(),
                    value: term.to_string().into_bytes(),
                };
                WriteOp::Command(Command::Project { project: project.clone(), change })
            }
        };
        let principal = if self.mutant == Some(Mutant::StaleTermScriptCommandAccepted) {
            Principal::Admin
        } else {
            Principal::Script { term, project }
        };
        self.call(
            Caller::Script { term },
            Some(host),
            principal,
            Rc::new(Body::Ask(Request::Write { id, op, sender: None })),
            3_000,
        );
    }

    pub fn script_hears(&mut self, term: u64, answer: Option<Answer>) {
        match answer {
            Some(Answer::Written { index, .. }) => {
                self.counts.add(Count::FencedWrites);
                self.checkers.logs.scripted(index, term);
            }
            Some(Answer::Refused { code: "stale", .. }) => self.counts.add(Count::FencedRefused),
            _ => {}
        }
    }

    /// Simulates a user who runs `disco eval` or `disco plan`, neither of which changes anything.
    pub fn ask_script(&mut self) {
        let to = self.any_host();
        let request = match self.rng.below(2) {
            0 => Request::Eval { project: ProjectName::FIRST, expression: "1 + 1".into() },
            _ => Request::Plan {
                project: ProjectName::FIRST,
                subject: self.write_modules(true, &ProjectName::FIRST).into(),
            },
        };
        self.counts.add(Count::ScriptAsked);
        self.call(Caller::Onlooker, to, Principal::Admin, Rc::new(Body::Ask(request)), 8_000);
    }

    pub fn onlooker_hears(&mut self, answer: Option<Answer>) {
        match answer {
            Some(Answer::Evaluated { value, error, .. }) => {
                assert!(
                    !error.is_empty() || value == "1 + 1",
                    "violation: `disco eval` returned the wrong value {value}"
                );
                self.counts.add(Count::ScriptAnswers);
            }
            Some(Answer::Planned(_)) => self.counts.add(Count::ScriptAnswers),
            None | Some(Answer::Busy | Answer::Unavailable { .. } | Answer::AskLeader { .. }) => {}
            Some(other) => panic!("violation: `disco eval` or `disco plan` got {other:?}"),
        }
    }
}

fn registrations() -> Vec<HookRegistration> {
    let kinds = [
        RegistrationKind::Every { interval_ms: 900 },
        RegistrationKind::On { event: "task.exited".into() },
        RegistrationKind::Key { name: WATCHED.into() },
    ];
    (0..)
        .zip(kinds)
        .map(|(number, kind)| HookRegistration { number, kind, function: String::new() })
        .collect()
}
