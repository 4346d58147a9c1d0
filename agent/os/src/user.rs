//! Finds users by name in /etc/passwd and /etc/group. The released binary is linked statically, so
//! it cannot use other sources of users.

use crate::{syscall, syscall::Identity};
use disco_model::services::{
    service::{USER_NUMBERS, USER_SHARED},
    task::TaskOrder,
};
use std::{fs, io, ops::RangeInclusive};

/// Which users a node's tasks run as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Users {
    /// Tasks run as the user of this process. If that user is root, a service can choose another
    /// user with `user` in its declaration.
    Ours,
    /// Each service has its own user, so that its tasks can neither interfere with the daemon or
    /// other services, nor read their data.
    OnePerService {
        /// The daemon's user. Tasks never run as this user.
        daemon: User,
    },
}

impl Users {
    /// Returns the Unix user that the task in `order` must run as. `None` means the user of this
    /// process.
    ///
    /// If each service has its own user, a service may name an account only if that gives it no
    /// power over the node: not root, the daemon's user, a login account, or a member of a group
    /// like `sudo`. A service that names no account gets the user id that the daemon has put into
    /// `order`, or else `USER_SHARED`.
    ///
    /// # Errors
    /// The service names an account that does not exist, or that the task is not allowed to run as.
    /// The message is meant for the user.
    pub fn user_of(&self, order: &TaskOrder) -> Result<Option<User>, UserError> {
        let named = order.spec.user.as_deref().map(find).transpose()?;
        let Users::OnePerService { daemon } = self else { return Ok(named) };

        match named {
            Some(user) if user.identity.uid == 0 => Err(UserError::Root),
            Some(user) if user.identity.uid == daemon.identity.uid => {
                Err(UserError::RunsTheNode(user.name))
            }
            Some(user) if PEOPLE.contains(&user.identity.uid) => {
                Err(UserError::LoginAccount(user.name))
            }
            Some(user) => match user.power() {
                Some(group) => Err(UserError::PowerfulGroup {
                    user: user.name.clone(),
                    group: group.to_owned(),
                }),
                None => Ok(Some(user)),
            },
            None => match order.user {
                // The daemon chose this user id. Check the range, so that the daemon cannot make a
                // task run as root or as the daemon's own user.
                Some(number) if !USER_NUMBERS.contains(&number) => Err(UserError::Number(number)),
                Some(number) => Ok(Some(numbered(number))),
                None => Ok(Some(numbered(USER_SHARED))),
            },
        }
    }
}

/// Why a task cannot run as a user.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    #[error("tasks may not run as root on this node: choose another user")]
    Root,
    #[error(
        "user `{0}` runs the node itself, and may read the cluster's keys: choose another user"
    )]
    RunsTheNode(String),
    #[error(
        "user `{0}` is a login account, which may be allowed to become root: choose a system \
         account"
    )]
    LoginAccount(String),
    #[error("user `{user}` is in group `{group}` and can become root: choose another user")]
    PowerfulGroup { user: String, group: String },
    #[error("{0} is not a valid number for the user of a service")]
    Number(u32),
    #[error("cannot read {path}: {why}")]
    Unreadable { path: &'static str, why: String },
    #[error("user `{0}` is not in /etc/passwd")]
    Unknown(String),
    #[error("cannot become user `{0}`: this node does not run as root")]
    NeedsRoot(String),
}

impl From<UserError> for String {
    fn from(error: UserError) -> String {
        error.to_string()
    }
}

/// The user ids of login accounts, as opposed to system accounts (login.defs(5)).
const PEOPLE: RangeInclusive<u32> = 1_000..=59_999;
/// Groups whose members can become root without a password, or can access data that is reserved for
/// root.
const POWERFUL: [&str; 11] = [
    "root",
    "sudo",
    "wheel",
    "admin",
    "docker",
    "podman",
    "lxd",
    "incus-admin",
    "disk",
    "shadow",
    "kmem",
];

/// Describes a user that exists only as a number, without an entry in /etc/passwd. The number is
/// its name, user id and group id.
fn numbered(number: u32) -> User {
    User {
        name: number.to_string(),
        home: "/".into(),
        identity: Identity { uid: number, gid: number, groups: vec![number] },
        groups: Vec::new(),
    }
}

/// The user that a task runs as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub home: String,
    pub identity: Identity,
    /// The names of its groups.
    groups: Vec<String>,
}

impl User {
    /// Returns a group that gives this user root's power, such as `sudo` or `docker`, if it is in
    /// one.
    fn power(&self) -> Option<&str> {
        self.groups.iter().map(String::as_str).find(|group| POWERFUL.contains(group))
    }

    /// Returns the identity to which a child process must switch to run as this user. `own_uid` is
    /// the effective uid of this process.
    ///
    /// Returns `None` without root. Tasks then run only as our own user, which the child inherits.
    /// It must not even try to switch, because setgroups(2) needs CAP_SETGID even to set the same
    /// groups again.
    pub fn to_become(&self, own_uid: u32) -> Option<Identity> {
        (own_uid == 0).then(|| self.identity.clone())
    }
}

/// Finds a user by name or uid.
///
/// # Errors
/// There is no such account, or this process is not allowed to switch to it. The message is meant
/// for the user.
pub fn find(name_or_uid: &str) -> Result<User, UserError> {
    let read_error = |path: &'static str| {
        move |error: io::Error| UserError::Unreadable { path, why: error.to_string() }
    };
    let users = fs::read_to_string("/etc/passwd").map_err(read_error("/etc/passwd"))?;
    let groups = fs::read_to_string("/etc/group").map_err(read_error("/etc/group"))?;

    let user = look_up(name_or_uid, &users, &groups)
        .ok_or_else(|| UserError::Unknown(name_or_uid.to_owned()))?;

    let own_uid = syscall::effective_uid();
    if own_uid != 0 && own_uid != user.identity.uid {
        return Err(UserError::NeedsRoot(name_or_uid.to_owned()));
    }
    Ok(user)
}

/// Finds a user by name or uid in the text of /etc/passwd, and its groups in the text of
/// /etc/group.
fn look_up(name_or_uid: &str, users: &str, groups: &str) -> Option<User> {
    // name:password:uid:gid:comment:home:shell (passwd(5))
    let fields = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let fields = fields
        .into_iter()
        .find(|user| user.len() >= 7 && (user[0] == name_or_uid || user[2] == name_or_uid))?;
    let gid = fields[3].parse().ok()?;

    // name:password:gid:members (group(5))
    let mut group_ids = vec![gid];
    let mut names = Vec::new();
    for group in groups
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>())
        .filter(|group| group.len() >= 4)
    {
        let Ok(number) = group[2].parse() else { continue };
        if number == gid || group[3].split(',').any(|member| member == fields[0]) {
            group_ids.push(number);
            names.push(group[0].to_owned());
        }
    }
    group_ids.dedup();

    let identity = Identity { uid: fields[2].parse().ok()?, gid, groups: group_ids };
    Some(User { name: fields[0].to_owned(), home: fields[5].to_owned(), identity, groups: names })
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::services::{service::ServiceSpec, task::TaskNumber};

    #[test]
    fn a_user_has_its_own_group_and_those_that_list_it() {
        let users = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:33:Web:/var/www:/bin/false\nbroken\n";
        let groups = "root:x:0:\nweb:x:33:\ntls:x:50:mail,web\nmail:x:8:mail\n";
        let web = look_up("web", users, groups).expect("it is listed");
        assert_eq!(web.identity, Identity { uid: 33, gid: 33, groups: vec![33, 50] });
        assert_eq!((web.home.as_str(), web.power()), ("/var/www", None));
        let mighty =
            look_up("web", users, &format!("{groups}docker:x:51:web\n")).expect("it is listed");
        assert_eq!(mighty.power(), Some("docker"));
        assert_eq!(look_up("33", users, groups), Some(web));
        assert_eq!(look_up("nobody", users, groups), None);
    }

    #[test]
    fn a_service_has_its_own_user_and_never_that_of_the_daemon_or_root() {
        let order = |name: Option<&str>, user| {
            let spec = ServiceSpec { user: name.map(str::to_owned), ..ServiceSpec::default() };
            TaskOrder {
                number: TaskNumber(1),
                service: "web".into(),
                version: 1,
                should_run: true,
                spec: spec.into(),
                user,
                ..TaskOrder::default()
            }
        };
        let daemon = find("daemon").unwrap_or_else(|_| numbered(1));
        let users = Users::OnePerService { daemon: daemon.clone() };
        assert_eq!(users.user_of(&order(None, Some(70_001))), Ok(Some(numbered(70_001))));
        assert_eq!(
            users.user_of(&order(None, None)),
            Ok(Some(numbered(USER_SHARED))),
            "tasks should share a user during an upgrade"
        );
        for number in [0, daemon.identity.uid, USER_SHARED, 100_000] {
            assert!(users.user_of(&order(None, Some(number))).is_err(), "{number}");
        }
        assert_eq!(Users::Ours.user_of(&order(None, Some(70_001))), Ok(None));
        if syscall::effective_uid() == 0 {
            assert!(users.user_of(&order(Some("root"), Some(70_001))).is_err());
            assert!(users.user_of(&order(Some(&daemon.name), Some(70_001))).is_err());
        }
    }

    #[test]
    fn only_root_has_to_change_its_user() {
        let identity = Identity { uid: 33, gid: 33, groups: vec![33, 50] };
        let web = User {
            name: "web".into(),
            home: "/var/www".into(),
            identity: identity.clone(),
            groups: Vec::new(),
        };
        assert_eq!(web.to_become(0), Some(identity));
        assert_eq!(web.to_become(33), None, "the process already runs as `web`");
    }
}
