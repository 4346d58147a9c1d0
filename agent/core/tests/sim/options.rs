//! The options of a history. As in swarm testing (Groce et al. 2012), each history randomly chooses
//! which faults it has, and how often they happen.
//!
//! If every history had all faults, most histories would reach similar states. When some faults are
//! left out, the remaining ones lead to new states.
//!
//! A *history* is one run of the simulator with one seed. The cluster is *at rest* when it has
//! reached the desired state and nothing changes any more. A *mutant* is a deliberate bug that the
//! checkers must find (`mutants.rs`).

use crate::{rng::Rng, world::Origin};

/// Probabilities are in per mille. `*_every_ms` is the mean time between two events (0: never).
/// Pairs in `*_ms` are a minimum and a maximum.
#[derive(Clone, Debug)]
pub struct Options {
    pub safety_ms: u64,
    /// Whether clients keep sending requests while the cluster comes to rest. `rest_ms` says how
    /// long the cluster must then stay at rest.
    pub busy_to_the_end: bool,
    pub rest_ms: u64,
    pub clients: u64,
    pub nodes_max: u32,
    pub scale_every_ms: u64,
    pub remove_every_ms: u64,
    pub prefer_every_ms: u64,
    pub managers_every_ms: u64,
    /// How often the administrator begins a CA change, or advances it to the next stage.
    pub rotate_every_ms: u64,
    /// `outsiders`: how many machines join with a token that a user created. `lies`: the
    /// probability that a machine reports false data. `ghosts`: the number of join requests that
    /// have no machine behind them.
    pub outsiders: u32,
    pub lies: u64,
    pub ghosts: u32,
    pub steal: u64,
    pub managers: u32,
    pub replace_after_ms: u64,
    pub value_bytes: usize,
    pub think_ms: u64,
    /// Applies when a write took effect but its client got no answer: the probability that hundreds
    /// of other clients write before the retry.
    pub crowd: u64,

    pub delay_ms: (u64, u64),
    pub loss: u64,
    pub duplicate: u64,
    pub call_loss: u64,
    pub partition_every_ms: u64,
    pub partition_ms: (u64, u64),
    /// How often and for how long a machine accepts no incoming connections.
    pub hide_every_ms: u64,
    pub hide_ms: (u64, u64),
    /// How often machines get new addresses.
    pub move_every_ms: u64,

    pub disk_ms: (u64, u64),
    pub disk_error: u64,
    /// How often a machine gets an old copy of its disk, and how often a second machine starts with
    /// a copy.
    pub old_disk_every_ms: u64,
    pub double_every_ms: u64,
    pub disk_stall_every_ms: u64,
    pub disk_full_every_ms: u64,
    pub disk_full_ms: (u64, u64),
    pub crash_every_ms: u64,
    pub crash_midway: u64,
    /// The probability of a crash during a write, and of a crash right after a vote was written.
    pub crash_in_write: u64,
    pub crash_after_vote: u64,
    pub crash_all: u64,
    pub down_ms: (u64, u64),
    /// The probability that a crashed process is started again on its own machine. If it is not,
    /// the leader must restart it.
    pub supervised: u64,
    pub shutdown: u64,
    pub pause_every_ms: u64,
    pub pause_ms: (u64, u64),

    pub drift_ppm: u64,
    pub skew_ms: u64,
    pub clock_jump_every_ms: u64,
    /// The probability that a clock jump is a large one, of an hour or more.
    pub leap: u64,

    pub cloud_ms: (u64, u64),
    pub boot_ms: (u64, u64),
    pub cloud_lost: u64,
    pub cloud_failed: u64,
    pub cloud_twice: u64,
    /// Whether the provider forgets a launch once its machine has ended, so that a late repetition
    /// makes another machine.
    pub cloud_forgets: bool,
    pub describe_stale: u64,
    /// How often and for how long the provider refuses launches. `capacity`: the maximum number of
    /// machines until all faults end (0: no limit).
    pub refuse_every_ms: u64,
    pub refuse_ms: (u64, u64),
    pub capacity: u32,
    /// How often and for how long a machine is missing from the provider's list.
    pub forget_every_ms: u64,
    pub forget_ms: (u64, u64),
    pub die_every_ms: u64,
    pub hang_every_ms: u64,
    pub vanish_every_ms: u64,
    pub snapshot_failed: u64,

    /// Whether the history ends with the loss of a majority.
    pub ending_is_loss: bool,
    /// Whether the history ends with a machine that accepts no incoming connections.
    pub ending_is_hidden: bool,
    /// `ending_is_old`: whether the history ends with most members getting old backups of their
    /// disks. `ending_is_doubled`: whether it ends with a second machine that has a copy of a disk.
    pub ending_is_old: bool,
    pub ending_is_doubled: bool,
    /// Whether the history consists of managers whose states differ (`cluster/forks.rs`).
    pub forks: bool,
    /// Whether the history consists of tasks and nodes that follow the load (`machines/load.rs`).
    pub load: bool,
    /// Whether the history consists of nodes that run out of memory (`services/memory.rs`).
    pub memory: bool,
    /// Whether the history consists of faults around mirrored volumes (`volumes/mirrors.rs`).
    pub mirrors: bool,
    /// Whether the history consists of a user's everyday commands (`projects/everyday.rs`).
    pub everyday: bool,
    /// Whether it consists of two people who apply at once (`projects/team.rs`).
    pub team: bool,
    /// Whether it compares a forecast with the loss of that node (`cluster/losses.rs`).
    pub losses: bool,
    /// Whether its services need their first machine (`services/ties.rs`).
    pub ties: bool,
    /// Whether it consists of deploys to workers that come and go (`services/absences.rs`).
    pub absences: bool,
    /// Whether it consists of updates of devices whose links and power fail (`devices/turns.rs`).
    pub turns: bool,
    /// Whether the everyday history has only its last part, the updates of a public service.
    pub site_only: bool,
    /// Timers fire late, at the next multiple of this time, as on a machine that saves power. A long
    /// wait then takes few events. Messages and the events of tasks are not delayed. With `turns`,
    /// neither are the timers of devices.
    pub timer_slack_ms: u64,
    /// Whether removed members start again at the very end of the history.
    pub members_return: bool,
    /// Whether the history ends with a service that has a schedule.
    pub ending_is_schedule: bool,
    /// Whether the history has a script and services.
    pub services: bool,
    /// Whether there is a second project, with its own script and services.
    pub projects: bool,
    /// Whether services need secrets.
    pub secrets: bool,
    /// Whether some services run containers. `registry_every_ms`: how often the image registry is
    /// unavailable for a while.
    pub containers: bool,
    pub registry_every_ms: u64,
    pub registry_ms: (u64, u64),
    /// Whether volumes have the option `on_loss`. If so, the history ends with a fault on a node
    /// that has such a volume.
    pub on_loss: bool,
    /// Whether all volumes have a `disk`.
    pub ebs: bool,
    /// Whether some services have health checks. `waits`: whether one of these services waits until
    /// the other is healthy.
    pub health: bool,
    pub waits: bool,
    /// Whether services have public names, which need certificates. `authority_trouble`: the
    /// probability that the certificate authority is slow, refuses a request or forgets an order.
    pub public: bool,
    pub authority_trouble: u64,
    /// Whether some services call others.
    pub links: bool,
    /// Chooses the ending if the services allow it: a node breaks, or else one comes.
    pub ending_moves: Option<bool>,
    /// Whether some services have `sleep`.
    pub sleep: bool,
    pub task_trouble: u64,
    pub whim_every_ms: u64,
    /// Whether machines begin with a program that lacks the newest feature level, and are then
    /// upgraded one after the other.
    pub older_build: bool,
    /// Whether the cluster posts notices about its problems. `notices_fail`: the probability that
    /// posting a notice fails.
    pub notices: bool,
    pub notices_fail: u64,
    pub upgrade_every_ms: u64,
}

impl Options {
    /// All options of a history.
    pub fn of(origin: Origin, rng: &mut Rng) -> Options {
        let mut options = Options::draw(rng);
        // Each group of options has its own random number generator, so that adding a group does
        // not change the other options of existing seeds.
        options.draw_services(&mut Rng::new(!origin.seed));
        options.draw_the_rest(&mut Rng::new(origin.seed.rotate_left(32) ^ !origin.seed));
        options.draw_projects(&mut Rng::new(origin.seed.rotate_left(16) ^ !origin.seed));
        options.draw_machines(&mut Rng::new(origin.seed.rotate_left(48) ^ !origin.seed));
        options.draw_builds(&mut Rng::new(origin.seed.rotate_left(8) ^ !origin.seed));
        options.draw_containers(&mut Rng::new(origin.seed.rotate_left(40) ^ !origin.seed));
        options.draw_health(&mut Rng::new(origin.seed.rotate_left(56) ^ !origin.seed));
        options.draw_links(&mut Rng::new(origin.seed.rotate_left(12) ^ !origin.seed));
        // An older build rules out a second project. The cluster refuses the project until the
        // upgrade is finished, so the user would have to apply the project again.
        options.projects &= !options.older_build;
        options.draw_secrets(&mut Rng::new(origin.seed.rotate_left(24) ^ !origin.seed));
        options.draw_public(&mut Rng::new(origin.seed.rotate_left(28) ^ !origin.seed));
        options.draw_schedules(&mut Rng::new(origin.seed.rotate_left(20) ^ !origin.seed));
        options.draw_reach(&mut Rng::new(origin.seed.rotate_left(4) ^ !origin.seed));
        options.draw_notices(
            &mut Rng::new(origin.seed.rotate_left(36) ^ !origin.seed),
            origin.mix.is_some(),
        );
        if let Some(mutant) = origin.mix {
            mutant.mix(&mut options);
        } else {
            options.draw_disks(&mut Rng::new(origin.seed.rotate_left(44) ^ !origin.seed));
            options.on_loss = Rng::new(origin.seed.rotate_left(53) ^ !origin.seed).chance(200);
            options.ebs = Rng::new(origin.seed.rotate_left(27) ^ !origin.seed).chance(200);
            options.cloud_forgets =
                Rng::new(origin.seed.rotate_left(11) ^ !origin.seed).chance(250);
        }
        // The cluster refuses services with secrets until an upgrade is finished.
        options.secrets &= options.services && !options.older_build;
        // The cluster also refuses scheduled services until an upgrade is finished.
        options.ending_is_schedule &= options.services && !options.older_build;
        // A script cannot declare containers until an upgrade is finished, and some upgrades stay
        // unfinished.
        options.containers &= !options.older_build;
        options.on_loss &= options.containers;
        options.ebs &= options.containers && !options.on_loss;
        // Earlier releases know only clouds that remember, and such a cloud has no disks.
        options.cloud_forgets &= !options.ebs && !options.older_build;
        if options.ebs {
            // EC2 never reports a machine as stopped because a process hangs. `volumes/ebs.rs` does
            // not model copies of a machine's own disk.
            (options.hang_every_ms, options.old_disk_every_ms, options.double_every_ms) = (0, 0, 0);
        }
        options.health &= !options.older_build;
        // Public names also need a finished upgrade. In addition, they rule out large clock jumps,
        // which would make certificates expire unpredictably.
        options.public &= options.services && !options.older_build && options.leap == 0;
        options.links &= !options.older_build;
        options.sleep = options.services
            && !options.older_build
            && origin.mix.is_none()
            && origin.seed % 4 == 3;
        options
    }

    pub fn draw(rng: &mut Rng) -> Options {
        Options {
            safety_ms: rng.between(12_000, 30_000),
            busy_to_the_end: true,
            rest_ms: 5_000,
            clients: rng.between(1, 3),
            nodes_max: *rng.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5, 6, 7, 9]).expect("not empty"),
            scale_every_ms: sometimes(rng, 700, 3_000, 15_000),
            remove_every_ms: sometimes(rng, 300, 6_000, 20_000),
            prefer_every_ms: sometimes(rng, 300, 2_000, 10_000),
            managers_every_ms: sometimes(rng, 200, 6_000, 20_000),
            rotate_every_ms: 0,
            outsiders: if rng.chance(300) { rng.between(1, 2) as u32 } else { 0 },
            lies: 0,
            ghosts: 0,
            steal: 100,
            managers: *rng.pick(&[1, 3, 3, 3, 5, 5, 7]).expect("not empty"),
            replace_after_ms: rng.between(4_000, 15_000),
            value_bytes: if rng.chance(200) { 12_000 } else { 8 },
            think_ms: *rng.pick(&[5, 20, 50, 100, 200, 400]).expect("not empty"),
            crowd: 0,

            delay_ms: (rng.between(0, 3), rng.between(3, 60)),
            loss: sometimes(rng, 500, 5, 150),
            duplicate: sometimes(rng, 500, 5, 100),
            call_loss: sometimes(rng, 500, 20, 200),
            partition_every_ms: sometimes(rng, 500, 2_000, 12_000),
            partition_ms: (500, rng.between(1_000, 9_000)),
            hide_every_ms: 0,
            hide_ms: (0, 0),
            move_every_ms: 0,

            disk_ms: (0, rng.between(1, 40)),
            disk_error: sometimes(rng, 250, 1, 8),
            disk_stall_every_ms: 0,
            disk_full_every_ms: sometimes(rng, 150, 5_000, 20_000),
            disk_full_ms: (200, rng.between(500, 8_000)),
            crash_every_ms: sometimes(rng, 600, 800, 8_000),
            crash_midway: sometimes(rng, 300, 1, 5),
            crash_in_write: sometimes(rng, 200, 1, 10),
            crash_after_vote: sometimes(rng, 200, 20, 300),
            crash_all: sometimes(rng, 300, 50, 300),
            down_ms: (50, rng.between(200, 8_000)),
            supervised: *rng.pick(&[0, 500, 500, 1_000]).expect("not empty"),
            shutdown: sometimes(rng, 400, 50, 400),
            pause_every_ms: sometimes(rng, 300, 2_000, 10_000),
            pause_ms: (100, rng.between(500, 7_000)),

            drift_ppm: sometimes(rng, 500, 100, 50_000),
            skew_ms: sometimes(rng, 500, 10, 600_000),
            clock_jump_every_ms: sometimes(rng, 300, 2_000, 10_000),
            leap: 0,

            cloud_ms: (5, rng.between(20, 2_000)),
            boot_ms: (50, rng.between(100, 2_000)),
            cloud_lost: sometimes(rng, 400, 20, 300),
            cloud_failed: sometimes(rng, 400, 20, 300),
            cloud_forgets: false,
            cloud_twice: sometimes(rng, 400, 20, 300),
            describe_stale: sometimes(rng, 400, 50, 500),
            refuse_every_ms: 0,
            refuse_ms: (0, 0),
            capacity: 0,
            forget_every_ms: 0,
            forget_ms: (0, 0),
            die_every_ms: sometimes(rng, 400, 3_000, 12_000),
            vanish_every_ms: sometimes(rng, 400, 6_000, 20_000),
            hang_every_ms: 0,
            snapshot_failed: sometimes(rng, 400, 50, 500),
            ending_is_loss: false,
            ending_is_hidden: false,
            ending_is_old: false,
            ending_is_doubled: false,
            forks: false,
            load: false,
            memory: false,
            mirrors: false,
            everyday: false,
            team: false,
            losses: false,
            ties: false,
            absences: false,
            turns: false,
            site_only: false,
            timer_slack_ms: 1,
            members_return: false,
            old_disk_every_ms: 0,
            double_every_ms: 0,
            ending_is_schedule: false,
            services: false,
            projects: false,
            secrets: false,
            containers: false,
            registry_every_ms: 0,
            registry_ms: (0, 0),
            on_loss: false,
            ebs: false,
            health: false,
            waits: false,
            public: false,
            authority_trouble: 0,
            links: false,
            ending_moves: None,
            sleep: false,
            task_trouble: 0,
            whim_every_ms: 0,
            older_build: false,
            notices: false,
            notices_fail: 0,
            upgrade_every_ms: 0,
        }
    }

    /// Draws the options that were added to the simulator later. Also shortens most histories,
    /// because a fault usually has its effect early or not at all.
    pub fn draw_the_rest(&mut self, rng: &mut Rng) {
        if rng.chance(600) {
            self.safety_ms = rng.between(4_000, 12_000);
        }
        self.rotate_every_ms = sometimes(rng, 250, 2_000, 8_000);
        self.busy_to_the_end = rng.chance(400);
        self.rest_ms = *rng.pick(&[1_500, 1_500, 2_500, 5_000]).expect("not empty");
        self.leap = sometimes(rng, 300, 300, 1_000);
        if self.leap > 0 && self.clock_jump_every_ms == 0 {
            self.clock_jump_every_ms = rng.between(2_000, 8_000);
        }
        self.crowd = sometimes(rng, 80, 1_000, 1_000);
        if self.crowd > 0 {
            self.call_loss = self.call_loss.max(100);
        }
    }

    /// Draws the options for joins with user-created tokens, and for the provider's faults (refused
    /// launches and unlisted machines).
    pub fn draw_machines(&mut self, rng: &mut Rng) {
        if rng.chance(400) {
            self.outsiders = rng.between(1, 3) as u32;
        }
        self.lies = *rng.pick(&[0, 300, 1_000]).expect("not empty");
        self.ghosts = sometimes(rng, 250, 1, 4) as u32;
        self.refuse_every_ms = sometimes(rng, 300, 2_000, 10_000);
        self.refuse_ms =
            *rng.pick(&[(100, 1_000), (1_000, 8_000), (3_600_000, 3_600_000)]).expect("not empty");
        self.capacity = sometimes(rng, 150, 1, self.nodes_max.into()) as u32;
        self.forget_every_ms = sometimes(rng, 300, 2_000, 10_000);
        self.forget_ms = (1_000, rng.between(2_000, 20_000));
        self.hang_every_ms = sometimes(rng, 300, 5_000, 20_000);
    }

    /// Draws whether the cluster begins with programs of the previous release.
    pub fn draw_builds(&mut self, rng: &mut Rng) {
        self.older_build = rng.chance(300);
        if self.older_build {
            self.upgrade_every_ms = rng.between(500, 5_000);
        }
    }

    pub fn draw_services(&mut self, rng: &mut Rng) {
        self.services = rng.chance(600);
        if self.services {
            self.task_trouble = sometimes(rng, 600, 20, 400);
            self.whim_every_ms = rng.between(2_000, 8_000);
        }
    }

    pub fn draw_secrets(&mut self, rng: &mut Rng) {
        self.secrets = self.services && rng.chance(400);
    }

    pub fn draw_projects(&mut self, rng: &mut Rng) {
        self.projects = self.services && rng.chance(300);
    }

    pub fn draw_schedules(&mut self, rng: &mut Rng) {
        self.ending_is_schedule = self.services && rng.chance(150);
    }

    pub fn draw_containers(&mut self, rng: &mut Rng) {
        self.containers = self.services && rng.chance(600);
        self.registry_every_ms =
            if self.containers { sometimes(rng, 400, 2_000, 8_000) } else { 0 };
        self.registry_ms = (500, rng.between(1_000, 10_000));
    }

    pub fn draw_health(&mut self, rng: &mut Rng) {
        self.health = self.services && rng.chance(500);
        self.waits = self.health && rng.chance(600);
    }

    pub fn draw_public(&mut self, rng: &mut Rng) {
        self.public = self.services && rng.chance(400);
        self.authority_trouble = sometimes(rng, 800, 50, 500);
    }

    pub fn draw_reach(&mut self, rng: &mut Rng) {
        self.hide_every_ms = sometimes(rng, 250, 3_000, 12_000);
        self.hide_ms = (1_000, rng.between(2_000, 20_000));
        self.ending_is_hidden = rng.chance(80);
        self.move_every_ms = sometimes(rng, 200, 3_000, 12_000);
    }

    /// `mixed` is true if the history must reveal a mutant. Such a history has no notices, because
    /// notices would change the histories that are known to reveal the older mutants.
    pub fn draw_notices(&mut self, rng: &mut Rng, mixed: bool) {
        // The cluster refuses the URL until an upgrade is finished.
        self.notices = rng.chance(250) && !mixed && !self.older_build;
        self.notices_fail = sometimes(rng, 500, 100, 500);
    }

    pub fn draw_disks(&mut self, rng: &mut Rng) {
        self.old_disk_every_ms = sometimes(rng, 250, 300, 2_000);
        if self.old_disk_every_ms > 0 {
            // The old-disk fault requires three voters and a CA that has not changed.
            (self.nodes_max, self.managers, self.rotate_every_ms) =
                (self.nodes_max.max(3), self.managers.max(3), 0);
            self.safety_ms = self.safety_ms.max(12_000);
        }
        self.double_every_ms = sometimes(rng, 200, 2_000, 8_000);
        self.ending_is_old = rng.chance(60);
        self.ending_is_doubled = rng.chance(50);
        self.members_return = rng.chance(600);
        self.disk_stall_every_ms = sometimes(rng, 300, 2_000, 10_000);
    }

    pub fn draw_links(&mut self, rng: &mut Rng) {
        self.links = self.services && rng.chance(500);
    }

    /// Options without random faults, for the scripted scenarios in `plays.rs`.
    pub fn calm() -> Options {
        let mut options = Options::draw(&mut Rng::new(0));
        options.heal();
        Options {
            nodes_max: 9,
            managers: 3,
            outsiders: 0,
            ghosts: 0,
            replace_after_ms: 10_000,
            delay_ms: (1, 5),
            disk_ms: (1, 5),
            cloud_ms: (5, 50),
            boot_ms: (50, 200),
            drift_ppm: 0,
            skew_ms: 0,
            ..options
        }
    }

    /// Ends all random faults. Network, disks and provider stay as slow as they were.
    pub fn heal(&mut self) {
        for rate in [
            &mut self.loss,
            &mut self.duplicate,
            &mut self.call_loss,
            &mut self.partition_every_ms,
            &mut self.hide_every_ms,
            &mut self.move_every_ms,
            &mut self.disk_error,
            &mut self.old_disk_every_ms,
            &mut self.double_every_ms,
            &mut self.disk_full_every_ms,
            &mut self.disk_stall_every_ms,
            &mut self.crash_every_ms,
            &mut self.crash_midway,
            &mut self.crash_in_write,
            &mut self.crash_after_vote,
            &mut self.pause_every_ms,
            &mut self.clock_jump_every_ms,
            &mut self.crowd,
            &mut self.cloud_lost,
            &mut self.cloud_failed,
            &mut self.cloud_twice,
            &mut self.describe_stale,
            &mut self.refuse_every_ms,
            &mut self.forget_every_ms,
            &mut self.die_every_ms,
            &mut self.hang_every_ms,
            &mut self.vanish_every_ms,
            &mut self.snapshot_failed,
            &mut self.registry_every_ms,
            &mut self.authority_trouble,
            &mut self.task_trouble,
            &mut self.notices_fail,
            &mut self.scale_every_ms,
            &mut self.remove_every_ms,
            &mut self.prefer_every_ms,
            &mut self.managers_every_ms,
            &mut self.rotate_every_ms,
            &mut self.upgrade_every_ms,
        ] {
            *rate = 0;
        }
    }
}

/// With a probability of `per_mille` in 1000, returns a random value between `low` and `high`.
/// Otherwise returns 0.
fn sometimes(rng: &mut Rng, per_mille: u64, low: u64, high: u64) -> u64 {
    if rng.chance(per_mille) { rng.between(low, high) } else { 0 }
}
