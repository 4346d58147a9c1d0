//! Counts how many times each kind of event happened. The counts show whether the simulation has really tested each kind of fault.

macro_rules! counts {
    ($($name:ident $text:literal),* $(,)?) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Count { $($name),* }
        impl Count {
            pub const ALL: &'static [(Count, &'static str)] = &[$((Count::$name, $text)),*];
        }
    };
}

counts! {
    Events "events",
    Elections "elections",
    OldDisks "old disks",
    OldDisksWithoutSeat "old disks with another seat, or with none",
    OldDisksUnanswered "processes with an old disk that were ended because no leader answered",
    OldMajorities "old disks in a majority of the voters",
    OldOnlyVoters "old disks on the only voter",
    DoubledDisks "doubled disks",
    CopiesRefused "refused reports from doubled disks",
    CopiesNamed "doubled disks named in the status",
    RemovedMembersBack "removed members that started again",
    SecondClusters "second clusters of removed members that were cut off",
    JointChanges "joint changes",
    VoterSets "voter set changes",
    EntriesCompared "log entries compared",
    StatesCompared "states compared",
    AckedWrites "acknowledged writes",
    AckedDeletes "acknowledged deletions",
    LinearChecked "operations in linearizable histories",
    Reads "linearizable reads",
    StaleReads "stale reads",
    Retries "retried requests",
    UnknownWrites "writes given up (outcome unknown)",
    Scales "scale requests",
    ManagersChanged "changes of the number of managers",
    NodeRemovals "node removals",
    Preferences "promotions and demotions by hand",
    TokensMade "tokens made",
    JoinedByHand "machines admitted with a person's token",
    FalseReports "machines that report false data",
    JoinsWithoutMachine "join requests without a machine",
    Joins "nodes admitted",
    JoinRetries "joins repeated after a lost reply",
    TokenReplaysOtherKey "tokens replayed with another key",
    TokenReplaysSameKey "tokens replayed with the same key",
    StrangersDirected "reports of unknown nodes redirected to the leader",
    Forwarded "requests forwarded to the leader",
    Cancelled "requests cancelled",
    Crashes "crashes",
    CrashesMidway "crashes between two effects",
    CrashesUnsynced "crashes that lost an unsynced batch",
    CrashesSynced "crashes after a sync that was not reported",
    CrashesTorn "crashes that tore a batch",
    CrashesInWrite "crashes in the middle of a write",
    CrashesAfterVote "crashes right after a vote",
    LeadersCrashed "crashes of a leader",
    LeadersCrashedInRoll "crashes of a leader in the middle of an update",
    CrashesOfAll "crashes of all at once",
    Shutdowns "orderly shutdowns",
    DiskErrors "disk errors",
    DisksFull "disks that were full for a while",
    DiskFullErrors "writes to a full disk",
    Pauses "paused processes",
    Hangs "processes that hang",
    ClockJumps "clock jumps",
    ClockLeaps "clocks that jumped by an hour or more",
    ClockLeapsOfMost "jumps of most clocks at once",
    ClocksMended "histories that ended with correct clocks",
    SetBacks "corrections that set the cluster's time back",
    ExpiredTokensTried "expired tokens tried",
    ClientsForgotten "commands that forgot clients",
    Crowds "crowds of clients that wrote before a retry",
    Drifts "drifting clocks",
    Lost "messages lost",
    Duplicated "messages duplicated",
    Reordered "messages reordered",
    PartitionsSymmetric "symmetric partitions",
    PartitionsAsymmetric "asymmetric partitions",
    Unreachable "broken links noticed",
    MachinesHidden "machines that could not be called for a while",
    MachinesMoved "changed addresses",
    AllMoved "address changes of all machines at once",
    Hidden "histories that ended with a machine that cannot be called",
    SnapshotsSent "snapshots",
    SnapshotsFailed "snapshots failed",
    CallsLost "calls lost",
    CallRepliesLost "call replies lost",
    KeyringCallsLost "lost calls to add or remove a member",
    Launches "instances launched",
    LaunchRepeats "launches repeated",
    LaunchRepliesLost "launch replies lost",
    LaunchesFailed "launches failed",
    LaunchesRefused "launches refused",
    InstancesUnlisted "instances not listed for a while",
    TerminationsDecided "terminations decided",
    TerminationsFailed "terminations failed",
    TerminationRepliesLost "termination replies lost",
    CloudCallsFailed "other cloud calls failed",
    CloudRepliesLost "other cloud replies lost",
    CloudCallsTwice "cloud calls that came twice",
    DescribesStale "stale describes",
    InstancesDied "instances that died by themselves",
    InstancesVanished "instances that vanished with their disk",
    InstancesStarted "instances started again",
    InstancesTerminated "instances terminated",
    NodesLost "nodes lost",
    NodesReturned "lost nodes that returned",
    NodesDrained "nodes drained",
    TasksPlaced "tasks placed",
    TasksStopped "tasks to be stopped",
    TasksForgotten "tasks forgotten",
    TasksStarted "tasks started",
    TasksAskedToEnd "tasks asked to end",
    TasksEnded "tasks that ended",
    TasksPaused "tasks paused because too few nodes were alive",
    TasksHeld "tasks stopped because too few nodes were alive",
    TasksStartedAlone "tasks started again without a manager",
    TasksAdopted "tasks found running by a new daemon",
    ServicesBlocked "services with no room for another copy",
    SecretsSet "secrets set",
    TasksWithSecrets "secrets given to tasks",
    ServicesScaled "services scaled",
    ServicesRestarted "services restarted",
    ServicesRolledBack "services rolled back",
    ServicesRun "programs run with a service",
    ServicesSet "services set by a hook",
    ServicesRemoved "services removed by a hook",
    CertificatesOrdered "certificates ordered",
    CertificatesIssued "certificates issued",
    OrdersRefused "orders refused by the certificate authority",
    OrdersForgotten "orders that the certificate authority forgot",
    OrdersTakenOver "steps of orders that another leader had begun",
    RunsBegun "runs of schedules begun",
    ImagesFetched "images fetched",
    NextImagesFetched "images fetched before an update stopped the task",
    FetchesFailed "images that failed to arrive",
    RegistryAway "images not fetched because the registry was down",
    VolumesUsed "volumes opened by tasks",
    VolumesRemoved "volumes given up",
    VolumesDeleted "volumes whose data was deleted",
    VolumesCopied "volumes copied",
    VolumesFromCopies "volumes filled from copies",
    RestoredByItself "services that `on_loss` restored from a copy",
    TasksKilledWithoutLease "tasks that the runner killed because their lease was over",
    VolumesMoved "volumes unpacked by moves",
    CopiesFailed "copies of volumes that failed",
    KeptForVolumes "requests refused because of volumes",
    RollsDone "updates done",
    RollsStopped "updates stopped",
    ModulesPut "modules put",
    ModulesPutInRoll "modules put in the middle of an update",
    ModulesRolledBack "modules rolled back",
    Declared "declarations",
    ScriptLed "terms whose leader hook completed",
    ScriptErrors "script errors recorded",
    ScriptReloads "script reloads",
    ScriptAsked "plans and evaluations asked for",
    ScriptAnswers "plans and evaluations answered",
    Configured "calls of configure",
    LeaderHooks "calls of leader",
    FollowerHooks "calls of follower",
    TimersFired "timers fired",
    EventsHeard "events heard by the script",
    KeyChangesHeard "key changes heard by the script",
    Evaluated "expressions evaluated",
    FencedWrites "writes of hooks carried out",
    FencedRefused "late writes of hooks refused",
    LinkTables "tables of links",
    Notices "notices posted",
    NoticesFailed "notices that could not be posted",
    ProblemsPosted "problems posted",
    EndsPosted "ends of problems posted",
    ChecksPassed "health checks that passed after one that failed",
    ChecksFailed "health checks that failed",
    TasksUnhealthy "tasks ended because they were unhealthy",
    ScriptCalls "calls of the script",
    ScriptCallsFailed "calls of the script that failed",
    ServicesChanged "changes of services",
    SecondApplied "modules put by a second project",
    SecondDeclared "declarations of a second project",
    SecondRemoved "second projects removed",
    SecondKeysSet "keys set in a second project",
    Deletes "deletions in the log",
    AgentsAway "brief absences of a daemon that moved no task",
    NodesCame "new nodes to which no task moved",
    StoppedBelowMin "clusters stopped below min_nodes",
    PausedBelowMin "clusters paused below min_nodes",
    RotationsAsked "requests for a new certificate authority",
    Recertified "certificates from a new authority",
    AdminsRevoked "administrators revoked",
    AuthoritiesReplaced "certificate authorities replaced",
    PromotedDied "voters that crashed with their leader just after their promotion",
    MajoritiesLost "lost majorities after which all writes were refused",
    MajoritiesBack "lost majorities that returned with all data",
    LossesConfirmed "lost majorities confirmed by the provider",
    LossesConsented "lost majorities confirmed by a person",
    EntriesLostWithMajority "committed entries lost with a majority",
    Recoveries "recoveries by a single manager",
    OldVotersBack "lost voters that returned after a recovery",
    ProgramsReplaced "programs replaced by a newer build",
    ProgramsReturned "new programs that ended before they were confirmed",
    CeilingsRaised "upgrades finished",
    PlayedTwice "histories run twice",
}

#[derive(Clone)]
pub struct Counts([u64; Count::ALL.len()]);

impl Default for Counts {
    fn default() -> Counts {
        Counts([0; Count::ALL.len()])
    }
}

impl Counts {
    pub fn add(&mut self, count: Count) {
        self.add_many(count, 1);
    }

    pub fn add_many(&mut self, count: Count, many: u64) {
        self.0[count as usize] += many;
    }

    pub fn of(&self, count: Count) -> u64 {
        self.0[count as usize]
    }

    pub fn merge(&mut self, other: &Counts) {
        for (mine, theirs) in self.0.iter_mut().zip(other.0) {
            *mine += theirs;
        }
    }

    /// The events that never happened.
    pub fn zeroes(&self) -> Vec<&'static str> {
        Count::ALL.iter().filter(|(count, _)| self.of(*count) == 0).map(|(_, text)| *text).collect()
    }
}
