//! Mutants: deliberate errors that the checkers must find.
//!
//! A simulator that never reports an error may simply be unable to find errors. To rule that out,
//! each mutant makes one part of the simulated world (disk, cloud, runtime, network) or of the
//! simulated daemon behave wrongly. Mutants exist only in the simulator, not in the production
//! code. Each mutant also defines a mix of faults under which the checkers should find it.
//!
//! A *history* is one run of the simulator with one seed.

use crate::options::Options;

macro_rules! mutants {
    ($($name:ident $text:literal $mix:expr),* $(,)?) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutant { $($name),* }

        impl Mutant {
            pub const ALL: &'static [(Mutant, &'static str)] = &[$((Mutant::$name, $text)),*];

            /// Changes the options of a seed, so that the faults that reveal this mutant are
            /// frequent.
            pub fn mix(self, options: &mut Options) {
                let mix: fn(&mut Options) = match self { $(Mutant::$name => $mix),* };
                mix(options);
            }
        }
    };
}

mutants! {
    // A crash restores the previous Raft hard state, so the node forgets a vote. After its restart,
    // the node also does not wait for the other voters.
    ForgottenVote "forgotten-vote" |o| { votes(o); o.crash_after_vote = 300 },
    // The store reports a batch as durable before it is.
    EarlyPersisted "early-persisted" |o| { group(o); crashes(o); o.disk_ms.1 = o.disk_ms.1.max(20) },
    // The daemon reports the keyring or the orders as saved before they are on disk.
    EarlySaved "early-saved" |o| { group(o); script(o); (o.disk_stall_every_ms, o.rotate_every_ms) = (2_000, 2_000) },
    // Linearizable reads are answered without asking the quorum.
    SkippedReadIndex "skipped-read-index" |o| { group(o); o.partition_every_ms = 2_000; o.think_ms = 20 },
    // The API signs a certificate for any key that presents a token. The cluster does not notice,
    // because the API tells it that the request came from the key that first used the token.
    TokenNotBoundToItsKey "token-not-bound-to-its-key" |o| {
        o.steal = 900; o.nodes_max = 5; o.die_every_ms = 2_000; o.call_loss = 200; o.safety_ms = 30_000
    },
    // The cloud does not get the id of a launch, so a repeated launch creates a second instance.
    LaunchWithoutClientToken "launch-without-client-token" |o| { group(o); o.cloud_lost = 300; o.cloud_twice = 300 },
    // The machine of a leaving voter ends before the voter has given up its seat.
    VoterRemovedBeforeTransfer "voter-removed-before-transfer" |o| { group(o); o.scale_every_ms = 3_000; o.remove_every_ms = 4_000 },
    // A script's writes do not contain the term in which the hook ran.
    StaleTermScriptCommandAccepted "stale-term-script-command-accepted" |o| {
        group(o); script(o); o.pause_every_ms = 3_000; o.partition_every_ms = 3_000
    },
    // A returning node treats its old stored orders as orders from a leader. It starts tasks that
    // were moved to other nodes.
    TaskMovedBeforeFencing "task-moved-before-fencing" |o| { workers(o); script(o); o.die_every_ms = 3_000; crashes(o) },

    // Every retry of a write has a new request id.
    ForgottenRequestId "forgotten-request-id" |o| { o.call_loss = 200; o.think_ms = 20 },
    // After a restart, the daemon does not find the tasks that are still running.
    TasksNotFound "tasks-not-found" |o| { script(o); crashes(o) },
    // A crash during a write also destroys the preceding entry, which was already durable.
    TornWriteSpoilsMore "torn-write-spoils-more" |o| { group(o); o.crash_in_write = 10; o.down_ms = (50, 1_000) },
    // A write error is ignored.
    WriteErrorSwallowed "write-error-swallowed" |o| { group(o); o.disk_error = 8; crashes(o) },
    // A snapshot lacks the remembered answers. Without them, a repeated request is applied twice.
    SnapshotForgetsAnswers "snapshot-forgets-answers" |o| { group(o); o.value_bytes = 12_000 },
    // A node also gets the secrets of another node.
    SecretsOfOthers "secrets-of-others" |o| { workers(o); script(o); o.secrets = true },
    // `disco apply` sets the secrets of a version with a request of their own.
    SecretsBeforeTheirVersion "secrets-before-their-version" |o| {
        script(o); (o.secrets, o.whim_every_ms, o.safety_ms, o.older_build, o.upgrade_every_ms) = (true, 500, 20_000, false, 0)
    },
    // Old answers to reports are treated as new, so a node again gets orders for tasks that were
    // moved to other nodes.
    OrdersOutOfDate "orders-out-of-date" |o| { workers(o); script(o); o.whim_every_ms = 2_000 },
    // The runtime reports the end of a task as soon as it has asked the task to end.
    EndedBeforeItEnded "ended-before-it-ended" |o| { script(o); o.whim_every_ms = 2_000 },
    // A task that spreads to a new node stops before its successor runs.
    SpreadOldFirst "spread-old-first" |o| { script(o); o.ending_moves = Some(false) },
    // The runner reports its own failure to start a task as the program's exit, and the node does
    // not test itself.
    FailedStartIsCrash "failed-start-is-crash" |o| { script(o); o.ending_moves = Some(true) },
    // A launch without an answer counts as a permanent failure.
    NoAnswerTakenForFailure "no-answer-taken-for-failure" |o| { group(o); o.cloud_lost = 300 },
    // The API creates a token that allows one more use than the user asked for.
    TokenGoodForTwo "token-good-for-two" |o| { o.outsiders = 2; o.steal = 900 },
    // A node ignores the project of a change, and applies the change to the first project.
    ProjectForgottenOnTheWay "project-forgotten-on-the-way" |o| { script(o); o.projects = true },
    // The keys of a new CA are kept in memory, but not on disk.
    NewKeysNotSaved "new-keys-not-saved" |o| { group(o); o.rotate_every_ms = 2_000 },
    // A byte of a message changes in transit, and the network link does not notice.
    MessageChangedOnItsWay "message-changed-on-its-way" |o| group(o),
    // A leader measures each waiting time twice, with its monotonic clock and with the time stamps,
    // and uses the smaller result. This mutant acts as if the leader used the larger result. To get
    // this effect, it makes the monotonic clock jump ahead with the wall clock.
    MaxForMin "max-for-min" |o| {
        group(o); o.leap = 1_000; o.clock_jump_every_ms = 3_000; o.die_every_ms = 3_000; o.supervised = 0; o.safety_ms = 30_000
    },
    // The cluster forgets clients when there are too many, even clients that wrote a moment ago.
    ForgottenClient "forgotten-client" |o| { group(o); (o.crowd, o.call_loss, o.think_ms) = (1_000, 200, 20) },
    // Each node assumes that every voter's clock agrees with its own.
    OneClockForAll "one-clock-for-all" |o| { group(o); o.leap = 1_000; o.clock_jump_every_ms = 2_000 },
    // After the loss of a majority, the survivor with the shortest log continues, not the one with
    // the newest log.
    ShorterLogRecovered "shorter-log-recovered" |o| loss(o),
    // The survivor that continues alone restarts and loses the raised term, so it reuses terms that
    // the lost managers may have used.
    RecoveredInOldTerms "recovered-in-old-terms" |o| loss(o),
    // A survivor that has waited long enough continues alone, although no user asked for it.
    RecoveredBySilence "recovered-by-silence" |o| loss(o),
    // When a manually started node joins, the cluster terminates one of its own machines.
    JoinEndsMachine "join-ends-machine" |o| { group(o); o.outsiders = 3 },
    // The driver reports a refused launch as successful.
    RefusedLaunchCounts "refused-launch-counts" |o| { group(o); (o.refuse_every_ms, o.refuse_ms) = (1_000, (1_000, 8_000)) },
    // The provider reports the memory size that a machine claims to have, not its real size.
    SizeByItsOwnWord "size-by-its-own-word" |o| {
        group(o); (o.outsiders, o.lies, o.nodes_max, o.managers, o.safety_ms) = (0, 500, 7, 3, 20_000); calm(o)
    },
    // Tokens do not limit the labels of their nodes.
    LabelsWithoutBounds "labels-without-bounds" |o| (o.outsiders, o.lies) = (3, 1_000),
    // A machine that is missing from the provider's list for a while counts as ended.
    UnlistedIsEnded "unlisted-is-ended" |o| { group(o); o.forget_every_ms = 2_000 },
    // A newer program writes commands to the log that older programs in the cluster cannot read.
    LevelIgnored "level-ignored" |o| { group(o); (o.older_build, o.upgrade_every_ms) = (true, 2_000) },
    // The runtime reports an image as fetched as soon as the download begins.
    ImageTooEarly "image-too-early" |o| containers(o),
    // Like `ImageTooEarly`, but for the image of a service's next version, which is fetched while
    // the current task still runs.
    NextImageTooEarly "next-image-too-early" |o| { containers(o); many_whims(o); (o.nodes_max, o.whim_every_ms) = (1, 1_000) },
    // The runtime fetches the task's image, but not its local files, which come from the folder
    // that contains cluster.js.
    FilesForgotten "files-forgotten" |o| containers(o),
    // A restart makes new containers, without the files of the old ones.
    RestartLosesFiles "restart-loses-files" |o| { containers(o); many_whims(o) },
    // The state says that the volumes of a lost node are on another node.
    VolumeMovesWithItsTask "volume-moves-with-its-task" |o| {
        group(o); containers(o); (o.partition_every_ms, o.partition_ms, o.safety_ms) = (3_000, (6_000, 14_000), 25_000)
    },
    // A node is removed together with the records of its volumes, although no user has given up the
    // data.
    NodeRemovedWithItsData "node-removed-with-its-data" |o| { group(o); containers(o); o.remove_every_ms = 2_000 },
    // The runtime reports the end of a task with volumes as soon as it has asked the task to end.
    VolumeInUseTwice "volume-in-use-twice" |o| containers(o),
    // A volume is replaced with a restored copy, but the tasks that write to the old volume keep
    // running.
    CopyBesideItsVolume "copy-beside-its-volume" |o| { group(o); containers(o); many_whims(o); o.whim_every_ms = 500 },
    // The runner does not kill tasks whose lease has expired. Only the daemon stops them, so they
    // keep running if the daemon hangs or has restarted.
    LeaseNotEnforced "lease-not-enforced" |o| { group(o); calm(o); containers(o); (o.on_loss, o.safety_ms) = (true, 2_000) },
    // The daemon stops for a reboot without telling the cluster.
    ShutdownNotAnnounced "shutdown-not-announced" |o| {
        group(o); calm(o); containers(o);
        (o.on_loss, o.safety_ms, o.ending_is_schedule, o.ending_is_hidden) = (true, 2_000, false, false)
    },
    // When a volume is moved, the new volume is filled from the early copy, which was made while
    // the services were still writing.
    MoveLosesWrites "move-loses-writes" |o| { group(o); containers(o); (o.whim_every_ms, o.safety_ms) = (500, 25_000) },
    // The provider detaches the disk of a silent node, and does not check that the machine is
    // stopped.
    DetachedBySilence "detached-by-silence" |o| { ebs(o); (o.partition_every_ms, o.partition_ms) = (4_000, (6_000, 14_000)) },
    // A repeated call creates a second disk for a volume.
    DiskWithoutClientToken "disk-without-client-token" |o| { ebs(o); (o.cloud_lost, o.cloud_twice) = (200, 300) },
    // One for each rule in `plan/volumes/mirrors`. A writer whose link is lost goes on at once.
    WriterDoesNotFreeze "writer-does-not-freeze" mirrors,
    // The mirror of a lost writer takes over, although it has fallen behind.
    StaleMirrorTakesOver "stale-mirror-takes-over" mirrors,
    // The permission to go on alone holds for later freezes too.
    OneAloneForAllFreezes "one-alone-for-all-freezes" mirrors,
    // A node takes a step whatever its turn and its stamp.
    LateMirrorOrderCounts "late-mirror-order-counts" mirrors,
    // The kernels connect again by themselves.
    KernelConnectsAgain "kernel-connects-again" mirrors,
    // A mirror keeps its attachment across a reboot.
    RestartedMirrorCounts "restarted-mirror-counts" mirrors,
    // After a reboot, a writer acts as if it had only lost its link.
    RestartedWriterGoesOn "restarted-writer-goes-on" mirrors,
    // A mirror reports the end of a resync that is not on its disk.
    InStepWithoutFlush "in-step-without-flush" mirrors,
    // After a power cut, a mirror gets only the blocks that DRBD has not counted as copied.
    ResyncOutlastsPowerCut "resync-outlasts-power-cut" mirrors,
    // The forecast of a loss takes `on_loss` and `mirrors` for a failover, without asking the planner.
    ForecastTrustsOptions "forecast-trusts-options" |o| { mirrors(o); (o.losses, o.services, o.call_loss, o.duplicate) = (true, true, 0, 0) },
    // The runtime reports a program as healthy as soon as it runs.
    HealthyTooEarly "healthy-too-early" |o| { script(o); (o.health, o.waits, o.older_build, o.upgrade_every_ms) = (true, true, false, 0) },
    // A service waits only for another service to start, although it should wait for that service
    // to be healthy.
    GateOpensAtStart "gate-opens-at-start" |o| { script(o); (o.health, o.waits, o.older_build, o.upgrade_every_ms) = (true, true, false, 0) },
    // The runtime does no health checks, as in older releases, so tasks count as running as soon as
    // their grace period has passed.
    NotChecked "not-checked" |o| { script(o); (o.health, o.waits, o.older_build, o.upgrade_every_ms) = (true, false, false, 0) },
    // The process `discod links` keeps the tasks from its earlier tables, so it forwards
    // connections to tasks that have ended.
    LinksToEndedTasks "links-to-ended-tasks" |o| links(o),
    // The process `discod links` keeps the callers from its earlier tables, so a service can still
    // call another after the link was removed.
    CallersOfRemovedLinks "callers-of-removed-links" |o| links(o),
    // A new task gets the address of its predecessor on a lost node, which may still run.
    AddressOfLostTask "address-of-lost-task" |o| {
        links(o);
        containers(o);
        workers(o);
        (o.safety_ms, o.partition_every_ms, o.partition_ms, o.whim_every_ms) = (200_000, 20_000, (20_000, 40_000), 10_000);
        (o.on_loss, o.ebs, o.secrets, o.health, o.registry_every_ms, o.replace_after_ms) = (false, false, false, false, 0, 60_000)
    },
    // The state forgets the scheduled time of a service's newest run, so the run is started again.
    RunForgotten "run-forgotten" |o| { script(o); (o.ending_is_schedule, o.older_build, o.upgrade_every_ms) = (true, false, 0) },
    // The authority issues a certificate as soon as it is ordered, before the log contains the
    // order.
    IssuedBeforeStored "issued-before-stored" |o| certificates(o),
    // In addition to the leader, a second node orders a certificate for each name.
    TwoOrderers "two-orderers" |o| { certificates(o); (o.skew_ms, o.clock_jump_every_ms) = (0, 0) },
    // A new leader does not find the certificate orders of the previous leader, and creates new
    // orders.
    OrderForgotten "order-forgotten" |o| certificates(o),
    // The state forgets which certificates were issued.
    NoBrake "no-brake" |o| { certificates(o); (o.skew_ms, o.clock_jump_every_ms) = (0, 0) },
    // The state forgets which problems were posted.
    NoticeForgotten "notice-forgotten" |o| {
        group(o); crashes(o); (o.notices, o.notices_fail, o.older_build, o.upgrade_every_ms, o.safety_ms) = (true, 0, false, 0, 30_000)
    },
    // A node always reports its original address.
    FirstAddressReported "first-address-reported" |o| { group(o); calm(o); o.move_every_ms = 2_000 },
    // The answers to reports do not say where the answering manager's log ends.
    LogsNotCompared "logs-not-compared" |o| { group(o); calm(o); (o.ending_is_old, o.safety_ms) = (true, 4_000) },
    // Raft messages say nothing about the sender's state.
    StatesNotCompared "states-not-compared" |o| *o = Options { forks: true, duplicate: o.duplicate, ..Options::calm() },
    // A node that does not report its load counts as a node without visitors.
    SilentNodeIsIdle "silent-node-is-idle" |o| *o = Options { load: true, duplicate: o.duplicate, ..Options::calm() },
    // Nodes report their whole memory as available, so only what is declared counts.
    MemoryNotMeasured "memory-not-measured" memory,
    // Only the leader knows what tasks use, so the figures are lost with it.
    NeedsLostWithLeader "needs-lost-with-leader" memory,
    // A node takes its own folders for network shares.
    FoldersSeemShared "folders-seem-shared" |o| { memory(o); (o.memory, o.ties, o.containers) = (false, true, true) },
    // A job that others wait for counts as done as soon as it runs.
    RunningJobIsReady "running-job-is-ready" everyday,
    // An undo declares all services of the earlier version.
    UndoTakesWholeVersion "undo-takes-whole-version" everyday,
    // After a stop, the old version runs while the update waits.
    OldVersionAfterStop "old-version-after-stop" everyday,
    // The runner takes any status for a new task's first response.
    StatusNotRead "status-not-read" site,
    // The ingress releases a leaving task before its requests to that task have ended.
    ReleasedWithOpenRequests "released-with-open-requests" site,
    // A migration succeeds whatever secrets it gets.
    SecretNotTried "secret-not-tried" site,
    // The writes of a command take effect up to the one that is refused.
    RefusedHalfway "refused-halfway" everyday,
    // The runner does not report that a task has written to a new volume.
    FirstStartNotReported "first-start-not-reported" everyday,
    // A node learns of an unfinished import only from its own disk, and not from its orders.
    UnfinishedImportNotOrdered "unfinished-import-not-ordered" everyday,
    // An update that waits for an absent node counts as failed.
    AbsenceFailsVersion "absence-fails-version" absences,
    // The state forgets which version a node ran before it missed an update.
    LateNodeForgetsItsVersion "late-node-forgets-its-version" absences,
    // A device keeps the new tasks of a turn that has failed.
    TurnWithoutWayBack "turn-without-way-back" turns,
    // A device gets a turn for each service of a version.
    TurnOfOneService "turn-of-one-service" turns,
    // Each new task of a turn starts beside the former one, even on a volume.
    TurnStartsFirst "turn-starts-first" turns,
    // The orders on a device's disk do not say that a service is stopped.
    StopNotStored "stop-not-stored" turns,
    // If a service is down on one device, `up` restarts it on all.
    RetryOnAllDevices "retry-on-all-devices" turns,
    // A device that is lost counts as a server, for which the cluster needs another machine.
    LostDeviceIsServer "lost-device-is-server" turns,
    // The leader takes what the script declares now, and not what the version has stored.
    ScriptDecidesAgain "script-decides-again" team,
    // A write does not name what it was planned against.
    PlanWithoutBase "plan-without-base" team,
    // After a power cut, the runner first reports its dead tasks as running.
    DeadTaskIsUp "dead-task-is-up" everyday,
    // All processes of a node report the same process id (`boot`), so two running copies of the
    // node cannot be distinguished.
    OneProcessNumber "one-process-number" |o| { group(o); calm(o); o.ending_is_doubled = true },
    // After it starts, a member votes without first contacting the other managers.
    StartsWithoutAsking "starts-without-asking" |o| { loss(o); calm(o); o.members_return = true },
    // A leader sends no reports to lost nodes.
    LeaderDoesNotAsk "leader-does-not-ask" |o| { loss(o); calm(o); o.members_return = true },
    // The driver reports every node as reachable.
    NeverUnreachable "never-unreachable" |o| { group(o); calm(o); o.ending_is_hidden = true },
    // The provider reports a machine as running although its process hangs.
    HangingCountsAsRunning "hanging-counts-as-running" |o| { group(o); calm(o); (o.hang_every_ms, o.replace_after_ms) = (3_000, 60_000) },
}

/// Three to five nodes, and at least three managers.
fn group(options: &mut Options) {
    options.nodes_max = options.nodes_max.clamp(3, 5);
    options.managers = options.managers.max(3);
}

/// One manager. The other nodes are workers, which get their orders with the answers to their
/// reports.
fn workers(options: &mut Options) {
    (options.nodes_max, options.managers, options.managers_every_ms) = (5, 1, 0);
}

/// Many elections, during which voters crash.
fn votes(options: &mut Options) {
    (options.nodes_max, options.managers, options.supervised) = (3, 3, 1_000);
    (options.cloud_ms, options.boot_ms, options.cloud_lost, options.cloud_failed) =
        ((5, 50), (50, 100), 0, 0);
    (
        options.scale_every_ms,
        options.remove_every_ms,
        options.managers_every_ms,
        options.vanish_every_ms,
    ) = (0, 0, 0, 0);
    (options.safety_ms, options.loss, options.pause_every_ms, options.die_every_ms) =
        (30_000, 0, 0, 0);
    (options.crash_every_ms, options.crash_all) = (3_000, 800);
    (options.down_ms, options.disk_ms, options.delay_ms) = ((10, 300), (0, 5), (3, 250));
    (options.partition_every_ms, options.partition_ms) = (3_000, (1_500, 2_500));
}

/// The history ends with the loss of a majority.
fn loss(options: &mut Options) {
    group(options);
    options.ending_is_loss = true;
    (options.safety_ms, options.services) = (4_000, false);
}

/// Turns off all faults. This is needed because the leader replaces a voter with a better node only
/// after the voters have stayed the same for a while.
fn calm(options: &mut Options) {
    options.heal();
    (options.crash_all, options.shutdown, options.refuse_every_ms, options.capacity) = (0, 0, 0, 0);
}

/// A long history with random changes to the services and few other events.
fn many_whims(options: &mut Options) {
    calm(options);
    (options.safety_ms, options.clients, options.think_ms, options.value_bytes) =
        (90_000, 1, 2_000, 8);
    (options.health, options.waits, options.secrets, options.public) = (false, false, false, false);
}

fn crashes(options: &mut Options) {
    options.crash_every_ms = 1_500;
    options.down_ms = (50, 1_500);
}

fn script(options: &mut Options) {
    options.services = true;
    options.whim_every_ms = options.whim_every_ms.clamp(2_000, 5_000);
}

/// Public services, an unreliable certificate authority, and leaders that crash often.
fn certificates(options: &mut Options) {
    group(options);
    script(options);
    crashes(options);
    (options.public, options.authority_trouble, options.leap, options.safety_ms) =
        (true, 300, 0, 20_000);
    (options.older_build, options.upgrade_every_ms) = (false, 0);
}

fn containers(options: &mut Options) {
    script(options);
    (options.containers, options.older_build, options.upgrade_every_ms) = (true, false, 0);
}

fn ebs(options: &mut Options) {
    group(options);
    containers(options);
    (options.ebs, options.safety_ms) = (true, 30_000);
}

fn mirrors(options: &mut Options) {
    let Options { duplicate, call_loss, delay_ms, disk_ms, .. } = *options;
    *options =
        Options { mirrors: true, duplicate, call_loss, delay_ms, disk_ms, ..Options::calm() };
}

fn memory(options: &mut Options) {
    let Options { duplicate, delay_ms, disk_ms, .. } = *options;
    *options = Options { memory: true, duplicate, delay_ms, disk_ms, ..Options::calm() };
}

fn everyday(options: &mut Options) {
    let Options { duplicate, delay_ms, disk_ms, .. } = *options;
    *options = Options {
        everyday: true,
        services: true,
        containers: true,
        duplicate,
        delay_ms,
        disk_ms,
        ..Options::calm()
    };
}

fn site(options: &mut Options) {
    everyday(options);
    options.site_only = true;
}

fn absences(options: &mut Options) {
    everyday(options);
    (options.everyday, options.absences) = (false, true);
}

fn turns(options: &mut Options) {
    everyday(options);
    (options.everyday, options.turns) = (false, true);
}

fn team(options: &mut Options) {
    let Options { duplicate, delay_ms, disk_ms, .. } = *options;
    *options =
        Options { team: true, services: true, duplicate, delay_ms, disk_ms, ..Options::calm() };
}

fn links(options: &mut Options) {
    group(options);
    script(options);
    (options.links, options.older_build, options.upgrade_every_ms) = (true, false, 0);
}

impl Mutant {
    pub fn named(name: &str) -> Option<Mutant> {
        Mutant::ALL.iter().find(|(_, known)| *known == name).map(|(mutant, _)| *mutant)
    }

    pub fn name(self) -> &'static str {
        Mutant::ALL
            .iter()
            .find(|(mutant, _)| *mutant == self)
            .expect("the macro lists every mutant")
            .1
    }
}
