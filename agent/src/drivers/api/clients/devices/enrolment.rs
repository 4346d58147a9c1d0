//! Tells a waiting `discod install` whether the device has joined.
//!
//! The installer creates a file in the data dir, and deletes it when it stops waiting. The daemon
//! writes there only while the file exists.

use disco_os::helpers;
use disco_provider::unit::ENROLMENT_PROGRESS;
use serde::{Deserialize, Serialize};
use std::{fs::OpenOptions, io::Write as _, path::Path};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Progress {
    /// The daemon keeps trying. Contains the last problem.
    Waiting(String),
    /// The cluster does not accept the token or the request. Contains the reason.
    Refused(String),
    /// The device had joined, and was removed.
    Removed,
    /// The leader has answered the device, which has this name.
    Joined(String),
}

impl Progress {
    /// Writes this for the installer, if one is waiting.
    #[allow(clippy::disallowed_methods, reason = "writes on a helper thread")]
    pub(crate) async fn tell(self, data_dir: &Path) {
        let path = data_dir.join(ENROLMENT_PROGRESS);
        let text = serde_json::to_vec(&self).expect("a text can be written as JSON");
        let write =
            move || OpenOptions::new().write(true).truncate(true).open(path)?.write_all(&text);
        // Without an installer, the file is missing.
        let _ = helpers::unblock(write).await;
    }
}
