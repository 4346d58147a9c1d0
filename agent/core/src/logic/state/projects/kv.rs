//! A small replicated key-value store for each project. Its size limits apply to all projects
//! together.

use crate::logic::state::{KvRecord, State, apply::CommandOutcome};
use disco_model::{
    base::limits::{KEY_BYTES_MAX, KEYS_MAX, KV_BYTES_MAX, VALUE_BYTES_MAX},
    projects::project::ProjectName,
    refusal::RefusalReason,
};

/// A page of a listing ends once its keys and values exceed this many bytes.
const PAGE_BYTES_MAX: usize = 256 * 1024;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Sets a key of the project, and creates the project if necessary. The log `index` becomes the
    /// key's version. Refuses an invalid key or value, and a write that would exceed the cluster's
    /// limits.
    pub(in crate::logic::state) fn kv_set(
        &mut self,
        project: &ProjectName,
        index: u64,
        key: String,
        value: Vec<u8>,
    ) -> CommandOutcome {
        if let Err(refused) = check_key_and_value(&key, &value) {
            return refused;
        }
        let old_bytes = self.kv_size(project, &key) as usize;
        if old_bytes == 0 && self.keys_count() >= KEYS_MAX {
            return CommandOutcome::because(RefusalReason::TooManyKeys { max: KEYS_MAX });
        }
        let bytes = self.kv_bytes as usize - old_bytes + key.len() + value.len();
        if bytes > KV_BYTES_MAX {
            return CommandOutcome::because(RefusalReason::KeysTooLarge {
                bytes,
                max: KV_BYTES_MAX,
            });
        }
        if let Err(refused) = self.ensure_project_exists(project) {
            return refused;
        }
        self.kv_put(project, index, key, value);
        CommandOutcome::Done
    }

    /// Writes a key. The caller must have checked that the project exists and that there is room
    /// for the value.
    pub(super) fn kv_put(
        &mut self,
        project: &ProjectName,
        index: u64,
        key: String,
        value: Vec<u8>,
    ) {
        self.kv_bytes =
            self.kv_bytes - self.kv_size(project, &key) + (key.len() + value.len()) as u64;
        self.keys_mut(project)
            .expect("the caller has opened the project")
            .insert(key, KvRecord { value, version: index });
    }

    /// The size of a key and its value; 0 if the key does not exist.
    pub(super) fn kv_size(&self, project: &ProjectName, key: &str) -> u64 {
        self.key(project, key).map_or(0, |record| (key.len() + record.value.len()) as u64)
    }

    pub(in crate::logic::state) fn kv_delete(
        &mut self,
        project: &ProjectName,
        key: &str,
    ) -> CommandOutcome {
        let removed = self.keys_mut(project).and_then(|keys| keys.remove(key));
        if let Some(record) = &removed {
            self.kv_bytes -= (key.len() + record.value.len()) as u64;
        }
        CommandOutcome::Existed(removed.is_some())
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns up to `limit` of the project's entries whose keys start with `prefix` and sort after
    /// `after`. The flag says whether there are more.
    /// Each entry has the key, the value, and the log index of its last write. A page also ends
    /// once it is too large.
    pub(crate) fn kv_page(
        &self,
        project: &ProjectName,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> (Vec<(String, Vec<u8>, u64)>, bool) {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let keys = self.keys_of(project).into_iter();
        for (key, record) in keys.flat_map(|keys| keys.range(prefix.max(after).to_string()..)) {
            if !key.starts_with(prefix) {
                break;
            }
            if !after.is_empty() && key.as_str() <= after {
                continue;
            }
            if entries.len() >= limit || bytes > PAGE_BYTES_MAX {
                return (entries, true);
            }
            bytes += key.len() + record.value.len();
            entries.push((key.clone(), record.value.clone(), record.version));
        }
        (entries, false)
    }
}

/// Checks the length and characters of a key, and the size of its value.
fn check_key_and_value(key: &str, value: &[u8]) -> Result<(), CommandOutcome> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(CommandOutcome::refused(
            "invalid",
            format!("a key has 1 to {KEY_BYTES_MAX} bytes, this one {}", key.len()),
        ));
    }
    if key.chars().any(char::is_control) {
        return Err(CommandOutcome::refused("invalid", "a key has no control characters".into()));
    }
    if value.len() > VALUE_BYTES_MAX {
        return Err(CommandOutcome::because(RefusalReason::ValueTooLarge {
            bytes: value.len(),
            max: VALUE_BYTES_MAX,
        }));
    }
    Ok(())
}
