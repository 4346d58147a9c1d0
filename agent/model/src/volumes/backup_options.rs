//! The options in cluster.js for a project's volumes and their backups. By default, each volume is
//! backed up to another node every night.

use super::{disk::DISK_GIB_MAX, mirror::MIRROR_LEASE_MS};
use crate::{
    base::{
        duration::DAY_MS,
        ids::ClusterId,
        limits::{
            COPIES_KEPT_MS, COPIES_KEPT_MS_MAX, COPIES_KEPT_MS_MIN, COPY_EVERY_MS_MIN,
            COPY_PAUSE_MS, COPY_PAUSE_MS_MAX, COPY_RATE_MIN, RESTORE_AFTER_MS_MIN,
            VOLUME_BYTES_MAX, VOLUME_BYTES_MIN,
        },
        names::ProjectName,
        per_node,
        secret::{SecretName, SecretValue, is_secret_name},
        secret_text,
        units::{duration, size},
    },
    services::container::Image,
};
use alloc::{collections::BTreeMap, format, string::String, vec::Vec};
use core::fmt;
use minicbor::{Decode, Encode};

/// The file name of the cluster's own backup, within the cluster's folder in a
/// [`BackupDestination`].
pub const FILE: &str = "cluster.age";
/// How long a bucket that `disco` has created keeps deleted or replaced objects.
pub const OLD_VERSIONS_DAYS: u32 = 30;
/// The maximum length of each text in a `Bucket`, and of a folder's path. They must be short,
/// because the record of each repository in that place repeats them.
const BUCKET_TEXT_BYTES_MAX: usize = 128;
const VERIFY_DAYS_MAX: u64 = 3650;

/// The options of `cluster.backups()` and `cluster.volume()`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackupOptions {
    /// How each volume is backed up, by the volume's name.
    #[n(0)]
    pub volumes: BTreeMap<String, VolumeBackupOptions>,
    /// Where the backups go; `None`: to `folder`, or else to another node.
    #[n(1)]
    pub bucket: Option<Bucket>,
    /// The maximum transfer rate of one backup, in bytes per second. `None`: `limits::COPY_RATE`,
    /// unless a person or an update waits for the backup when it begins.
    #[n(2)]
    pub rate: Option<u64>,
    /// The minimum time for which backups are kept; `None`: `limits::COPIES_KEPT_MS`.
    #[n(7)]
    pub keep_ms: Option<u64>,
    /// The size limit of each volume in bytes, by the volume's name.
    #[n(11)]
    #[cbor(default)]
    pub sizes: BTreeMap<String, u64>,
    /// The volumes that get a disk of their own, by their names, each with the disk's size in GiB.
    #[n(12)]
    #[cbor(default)]
    pub disks: BTreeMap<String, u32>,
    /// The backups go into this folder of each volume's own node (feature level 9).
    #[n(13)]
    pub folder: Option<String>,
    /// The time within which a whole repository is read back (feature level 10, as is the next
    /// field).
    #[n(14)]
    pub verify_ms: Option<u64>,
    /// Set by `to: "node"`: the project's backups stay on nodes, and do not go to the cluster's
    /// bucket or folder.
    #[n(15)]
    pub stays_on_nodes: Option<bool>,
    /// The volume names that have `on_loss: "wait"`, as written in cluster.js. These volumes do not
    /// inherit failover options from a pattern like `*`. Set only if the project uses such patterns
    /// (`defaults.rs`, feature level 11).
    #[n(16)]
    pub without_failover: Option<Vec<String>>,
    /// The volumes and patterns for which cluster.js asks for the default backup, as with `backup:
    /// true`. They stay nightly if a pattern like `*` asks for fewer backups, or none. Set only if
    /// the project has such a pattern (`defaults.rs`, feature level 13).
    #[n(17)]
    pub with_default_backup: Option<Vec<String>>,
}

/// A bucket or folder in which backups outlive their cluster. Each cluster has a folder there,
/// named by the cluster's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupDestination {
    Bucket(Bucket),
    /// A path on the nodes.
    Folder(String),
}

impl BackupDestination {
    /// Whether both are the same place, whichever keys they use.
    pub fn has_address_of(&self, other: &BackupDestination) -> bool {
        match (self, other) {
            (Self::Bucket(one), Self::Bucket(other)) => {
                one.path == other.path && one.endpoint == other.endpoint
            }
            _ => self == other,
        }
    }
}

impl fmt::Display for BackupDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bucket(bucket) => write!(f, "s3://{}", bucket.path),
            Self::Folder(path) => f.write_str(path),
        }
    }
}

/// The state of the leader's upload of the cluster's own backup to its places.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UploadState {
    #[default]
    NoPlace,
    NoPassphrase,
    Pending,
    Failed,
    Stored,
}

impl UploadState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoPlace => "no_place",
            Self::NoPassphrase => "no_passphrase",
            Self::Pending => "pending",
            Self::Failed => "failed",
            Self::Stored => "stored",
        }
    }
}

/// How one volume is backed up.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VolumeBackupOptions {
    /// The time between two backups. `None`: the volume is backed up only when a user asks.
    #[n(0)]
    pub every_ms: Option<u64>,
    /// A command that runs in the volume's service before each backup; empty: none.
    #[n(1)]
    pub pre_backup_command: Vec<String>,
    /// How long a backup may pause the services; 0: the services are not paused.
    #[n(2)]
    pub pause_ms: u64,
    /// Patterns of files that backups leave out.
    #[n(3)]
    pub skip: Vec<String>,
    /// If the volume's node is silent for this long, the volume is restored from its newest backup.
    /// `None`: only a user can start a restore.
    #[n(8)]
    pub restore_after_ms: Option<u64>,
    /// The number of nodes that hold the volume, if more than one node does (feature level 9).
    #[n(9)]
    pub mirrors: Option<u8>,
}

/// The default options, used for volumes that have no options in cluster.js.
pub static NIGHTLY: VolumeBackupOptions = VolumeBackupOptions {
    every_ms: Some(DAY_MS),
    pre_backup_command: Vec::new(),
    pause_ms: COPY_PAUSE_MS,
    skip: Vec::new(),
    restore_after_ms: None,
    mirrors: None,
};

/// The default options for a bind mount: no automatic backups. A node's folder may be a whole disk,
/// or be backed up by other means.
static ON_REQUEST: VolumeBackupOptions = VolumeBackupOptions {
    every_ms: None,
    pre_backup_command: Vec::new(),
    pause_ms: COPY_PAUSE_MS,
    skip: Vec::new(),
    restore_after_ms: None,
    mirrors: None,
};

impl VolumeBackupOptions {
    /// Returns the names of the secrets in `pre_backup_command`, whose words may be templates
    /// (feature level 14).
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let templates = self.pre_backup_command.iter().filter(|word| secret_text::is_text(word));
        templates.flat_map(|template| secret_text::names(template))
    }

    /// Returns whether all options except those for failover have their defaults, as in `NIGHTLY`.
    pub fn has_default_backup(&self) -> bool {
        VolumeBackupOptions { restore_after_ms: None, mirrors: None, ..self.clone() } == NIGHTLY
    }

    /// Returns whether automatic backups are off, or more than a day apart.
    pub fn is_rarer_than_nightly(&self) -> bool {
        self.every_ms.is_none_or(|every_ms| every_ms > DAY_MS)
    }

    /// Returns the default options for a volume or a bind mount that cluster.js does not name.
    pub fn default_for(volume: &str) -> &'static VolumeBackupOptions {
        if volume.starts_with('/') { &ON_REQUEST } else { &NIGHTLY }
    }

    /// Returns the length of the lease that the volume's tasks need. They need a lease only if the
    /// volume can fail over to another node.
    pub fn lease_ms(&self) -> Option<u64> {
        self.mirrors.map(|_| MIRROR_LEASE_MS).or(self.restore_after_ms)
    }
}

/// A folder in S3, or in an S3-compatible store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Bucket {
    /// `BUCKET` or `BUCKET/FOLDER`.
    #[n(0)]
    pub path: String,
    /// Like `https://s3.example.com`.
    #[n(1)]
    pub endpoint: String,
    #[n(2)]
    pub region: String,
    /// The name of the project secret that holds `ACCESS_KEY_ID:SECRET_ACCESS_KEY`. Empty: see
    /// [`Bucket::uses_role`].
    #[n(3)]
    pub key: String,
    /// The project that owns the secret `key`, if that is not the project of the backups. No script
    /// can set this (feature level 10).
    #[n(4)]
    pub key_owner: Option<ProjectName>,
}

/// The cluster's own backup, which a driver still has to encrypt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlainBackup {
    /// The value of the secret `secret::BACKUP_KEY`.
    pub key: SecretValue,
    /// An encoded `ClusterBackup`.
    pub content: SecretValue,
    /// The images that are stored beside the backup in a bucket (`image_backup`). The next two
    /// fields are their passphrase, and how long a stored image is kept once this list no longer
    /// names it.
    pub images: Vec<Image>,
    pub images_passphrase: SecretValue,
    pub retention_ms: u64,
    pub at_ms: u64,
    /// Also store the backup as the dated backup of its day, unless the place has one for that day.
    pub is_daily: bool,
}

impl BackupOptions {
    /// Returns the options of a volume: the declared options, or else the defaults.
    pub fn for_volume(&self, volume: &str) -> &VolumeBackupOptions {
        self.declared(volume).unwrap_or(VolumeBackupOptions::default_for(volume))
    }

    /// Returns the options that cluster.js declares for a volume. Ignores a trailing `/`, because a
    /// folder is declared without it, but may be mounted with it. A per-node volume has the options
    /// of its declared name.
    pub fn declared(&self, volume: &str) -> Option<&VolumeBackupOptions> {
        self.volumes.get(per_node::declared_name(volume).trim_end_matches('/'))
    }

    /// Whether the options need log commands of feature level 8, because they name a bind mount, or
    /// ask for backups more often than every `COPY_OFTEN_MS`.
    pub(crate) fn has_volumes_of_level_8(&self) -> bool {
        let is_often = |backup: &VolumeBackupOptions| {
            backup.every_ms.is_some_and(|every| every < crate::base::limits::COPY_OFTEN_MS)
        };
        self.volumes.iter().any(|(name, backup)| name.starts_with('/') || is_often(backup))
    }

    /// Returns the bucket or folder that gets the backups. `None`: these options name neither.
    pub fn external_storage(&self) -> Option<BackupDestination> {
        let bucket = self.bucket.clone().map(BackupDestination::Bucket);
        bucket.or_else(|| self.folder.clone().map(BackupDestination::Folder))
    }

    /// Returns the bucket if it is the cluster's own, which `to: "s3"` selects.
    pub fn cluster_bucket(&self) -> Option<&Bucket> {
        self.bucket.as_ref().filter(|bucket| bucket.uses_role())
    }

    pub fn retention_ms(&self) -> u64 {
        self.keep_ms.unwrap_or(COPIES_KEPT_MS)
    }

    /// Checks that all options are within their limits, and that they fit together.
    ///
    /// # Errors
    /// A sentence that names the option whose value is not allowed.
    pub fn check(&self, volumes_max: usize) -> Result<(), BackupsError> {
        if self.volumes.len().max(self.sizes.len()).max(self.disks.len()) > volumes_max {
            return Err(BackupsError::TooManyVolumes(volumes_max));
        }

        self.check_sizes()?;
        self.check_mirrors()?;
        self.check_rate_and_times()?;
        self.check_folder()?;
        self.bucket.as_ref().map_or(Ok(()), Bucket::check)
    }

    /// Checks the size limits of volumes, and the sizes of cloud disks. A volume with a cloud disk
    /// can have no other size limit, and cannot also fail over by restoring a backup.
    fn check_sizes(&self) -> Result<(), BackupsError> {
        if self.sizes.values().any(|bytes| !(VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(bytes)) {
            return Err(BackupsError::Size);
        }
        for (name, gib) in &self.disks {
            if !(1..=DISK_GIB_MAX).contains(gib) {
                return Err(BackupsError::DiskSize(name.clone()));
            }
            if self.sizes.contains_key(name) {
                return Err(BackupsError::DiskWithSize(name.clone()));
            }
            if self.for_volume(name).restore_after_ms.is_some() {
                return Err(BackupsError::DiskWithOnLoss(name.clone()));
            }
        }
        Ok(())
    }

    /// Checks the options of mirrored volumes, which are replicated to a second node. Such a volume
    /// needs a fixed size. The mirror takes over after a failure, so the volume cannot also fail
    /// over by restoring a backup.
    fn check_mirrors(&self) -> Result<(), BackupsError> {
        for (name, options) in self.volumes.iter().filter(|(_, options)| options.mirrors.is_some())
        {
            // `mirrors` counts all nodes that hold the volume: the original and its one mirror.
            if options.mirrors != Some(2) {
                return Err(BackupsError::Mirrors(name.clone()));
            }
            if !self.sizes.contains_key(name) {
                return Err(BackupsError::MirrorsWithoutSize(name.clone()));
            }
            // `restore_after_ms` is the script's option to restore a backup on the loss of a node.
            if options.restore_after_ms.is_some() {
                return Err(BackupsError::MirrorsWithOnLoss(name.clone()));
            }
        }
        Ok(())
    }

    /// Checks that the transfer rate and all durations are within their limits.
    fn check_rate_and_times(&self) -> Result<(), BackupsError> {
        if self.rate.is_some_and(|rate| rate < COPY_RATE_MIN) {
            return Err(BackupsError::Rate);
        }
        if !(COPIES_KEPT_MS_MIN..=COPIES_KEPT_MS_MAX).contains(&self.retention_ms()) {
            return Err(BackupsError::Keep);
        }
        if self.verify_ms.is_some_and(|ms| !(DAY_MS..=VERIFY_DAYS_MAX * DAY_MS).contains(&ms)) {
            return Err(BackupsError::Verify);
        }
        for backup in self.volumes.values() {
            if backup.restore_after_ms.is_some_and(|after| after < RESTORE_AFTER_MS_MIN) {
                return Err(BackupsError::RestoreAfter);
            }
            if backup.every_ms.is_some_and(|every| every < COPY_EVERY_MS_MIN) {
                return Err(BackupsError::Every);
            }
            if backup.pause_ms > COPY_PAUSE_MS_MAX {
                return Err(BackupsError::Pause);
            }
        }
        Ok(())
    }

    /// Checks the option that stores backups in a folder on the volume's own node, if it is set.
    fn check_folder(&self) -> Result<(), BackupsError> {
        let Some(folder) = &self.folder else { return Ok(()) };

        // The path must be absolute and normalized. It has the same length limit as a bucket's
        // path.
        let is_normalized =
            |path: &str| path.split('/').all(|part| !["", ".", ".."].contains(&part));
        if !folder.strip_prefix('/').is_some_and(is_normalized)
            || folder.len() > BUCKET_TEXT_BYTES_MAX
            || folder.contains(char::is_control)
        {
            return Err(BackupsError::Folder);
        }

        // The option `on_loss` restores a volume elsewhere when its node is lost. That cannot work
        // if the backups are lost with the node.
        for (name, options) in &self.volumes {
            let restores_on_loss = options.restore_after_ms.is_some();
            if restores_on_loss {
                return Err(BackupsError::FolderWithOnLoss(name.clone()));
            }
        }
        Ok(())
    }
}

impl Bucket {
    /// Whether the nodes use their role at AWS in place of a key. A script cannot choose the
    /// endpoint of such a bucket.
    pub fn uses_role(&self) -> bool {
        self.key.is_empty()
    }

    /// Returns the name of the secret with the bucket's key, for the backups of `project`.
    pub fn secret(&self, project: &ProjectName) -> SecretName {
        SecretName::new(self.key_owner.as_ref().unwrap_or(project).clone(), &self.key)
    }

    /// The folder of one cluster in this bucket. Several clusters may share a bucket.
    pub fn folder_of(&self, cluster: ClusterId) -> Bucket {
        Bucket { path: format!("{}/{cluster}", self.path), ..self.clone() }
    }

    /// Checks the bucket's options. Allows only characters that need no escaping in a URL.
    ///
    /// # Errors
    /// Which part is wrong.
    pub fn check(&self) -> Result<(), BackupsError> {
        let is_plain = |text: &str, allowed_punctuation: &str| {
            (1..=BUCKET_TEXT_BYTES_MAX).contains(&text.len())
                && text
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || allowed_punctuation.contains(c))
        };
        if !is_plain(&self.path, "-_./")
            || self.path.split('/').any(|part| ["", ".", ".."].contains(&part))
        {
            return Err(BackupsError::BucketPath);
        }
        if !is_plain(&self.region, "-_") {
            return Err(BackupsError::BucketRegion);
        }
        let host = self
            .endpoint
            .strip_prefix("https://")
            .or_else(|| self.endpoint.strip_prefix("http://"));
        if !host.is_some_and(|host| is_plain(host, "-_.:[]")) {
            return Err(BackupsError::BucketEndpoint);
        }

        // The credentials come from the nodes' AWS role, or from the secret that `key` names.
        // `key_owner` selects another project's secret. Only the cluster may set it, so refuse it
        // here.
        let has_credentials = self.uses_role() || is_secret_name(&self.key);
        if has_credentials && self.key_owner.is_none() {
            Ok(())
        } else {
            Err(BackupsError::BucketKey)
        }
    }
}

impl fmt::Display for VolumeBackupOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.every_ms {
            None => f.write_str("backups only by `disco volume backup`")?,
            Some(DAY_MS) => f.write_str("a backup every night")?,
            Some(every) => write!(f, "a backup every {}", duration(every))?,
        }
        match self.pause_ms {
            COPY_PAUSE_MS => {}
            0 => f.write_str(", no pause")?,
            pause => write!(f, ", a pause of at most {}", duration(pause))?,
        }
        if let Some(after) = self.restore_after_ms {
            write!(f, ", restored if its node is lost for {}", duration(after))?;
        }
        if self.mirrors.is_some() {
            f.write_str(", a mirror on a second node")?;
        }
        if !self.pre_backup_command.is_empty() {
            write!(f, ", after `{}`", secret_text::shown_text(&self.pre_backup_command.join(" ")))?;
        }
        if self.skip.is_empty() { Ok(()) } else { write!(f, ", without {}", self.skip.join(" ")) }
    }
}

/// What is wrong with the options of volumes and their backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupsError {
    TooManyVolumes(usize),
    Size,
    DiskSize(String),
    DiskWithSize(String),
    DiskWithOnLoss(String),
    Mirrors(String),
    MirrorsWithoutSize(String),
    MirrorsWithOnLoss(String),
    Rate,
    Keep,
    Verify,
    RestoreAfter,
    Every,
    Pause,
    Folder,
    FolderWithOnLoss(String),
    BucketPath,
    BucketRegion,
    BucketEndpoint,
    BucketKey,
}

impl fmt::Display for BackupsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooManyVolumes(max) => write!(f, "the script names more than {max} volumes"),
            Self::Size => write!(
                f,
                "`size` must be between {} and {}",
                size(VOLUME_BYTES_MIN),
                size(VOLUME_BYTES_MAX)
            ),
            Self::DiskSize(name) => {
                write!(f, "volume `{name}`: `disk` must be from \"1GiB\" to \"{DISK_GIB_MAX}GiB\"")
            }
            Self::DiskWithSize(name) => {
                write!(f, "volume `{name}`: `disk` is a limit already, so leave out `size`")
            }
            Self::DiskWithOnLoss(name) => {
                write!(f, "volume `{name}`: a `disk` outlives its node, so leave out `on_loss`")
            }
            Self::Mirrors(name) => {
                write!(f, "volume `{name}`: `mirrors` must be 2: the volume and one mirror")
            }
            Self::MirrorsWithoutSize(name) => {
                write!(
                    f,
                    "volume `{name}`: `mirrors` needs a `size`, like \"10GiB\", and no `disk`"
                )
            }
            Self::MirrorsWithOnLoss(name) => {
                write!(f, "volume `{name}`: its mirror takes over, so leave out `on_loss`")
            }
            Self::Rate => write!(f, "`rate` must be at least {}", size(COPY_RATE_MIN)),
            Self::Keep => write!(
                f,
                "`keep` must be from \"{}d\" to \"{}d\"",
                COPIES_KEPT_MS_MIN / DAY_MS,
                COPIES_KEPT_MS_MAX / DAY_MS
            ),
            Self::Verify => write!(f, "`verify` must be from \"1d\" to \"{VERIFY_DAYS_MAX}d\""),
            Self::RestoreAfter => {
                write!(f, "`on_loss.restore` must be at least {}", duration(RESTORE_AFTER_MS_MIN))
            }
            Self::Every => {
                write!(f, "`backup.every` must be at least {}", duration(COPY_EVERY_MS_MIN))
            }
            Self::Pause => {
                write!(f, "`backup.pause` must be at most {}", duration(COPY_PAUSE_MS_MAX))
            }
            Self::Folder => write!(
                f,
                "`to` must be like \"/mnt/usb/disco\", without `..`, and with at most \
                 {BUCKET_TEXT_BYTES_MAX} characters"
            ),
            Self::FolderWithOnLoss(name) => write!(
                f,
                "volume `{name}`: backups in a folder are lost with their node, so `on_loss` needs \
                 `to: \"node\"` or a bucket"
            ),
            Self::BucketPath => {
                write!(
                    f,
                    "`to` must be like \"s3://bucket/folder\", with at most \
                     {BUCKET_TEXT_BYTES_MAX} letters, digits and -_./"
                )
            }
            Self::BucketRegion => f.write_str("`region` must be like \"eu-central-1\""),
            Self::BucketEndpoint => {
                f.write_str("`endpoint` must be like \"https://s3.example.com\", without a path")
            }
            Self::BucketKey => f.write_str("`key` must be a secret, like secret(\"s3\")"),
        }
    }
}

impl core::error::Error for BackupsError {}

impl From<BackupsError> for String {
    fn from(error: BackupsError) -> String {
        format!("{error}")
    }
}
