//! The messages from the daemon to the process `discod ingress`, in the form of `runner::wire`.

use super::requests::Wanted;
use crate::model::ingress::IngressTable;
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Message {
    /// The newest table.
    #[n(0)]
    Table(#[n(0)] IngressTable),
    /// A connection to the process `discod links` follows (`drivers::descriptor`).
    #[n(1)]
    Links,
    /// A listening socket for visitors follows. `secure`: it is the socket for HTTPS.
    #[n(2)]
    Listener {
        #[n(0)]
        secure: bool,
    },
    /// Asks what the process has. [`Seen`] follows.
    #[n(3)]
    Look,
    /// Asks for requests of visitors. A [`super::Batch`] follows, and the connection ends.
    #[n(4)]
    Requests(#[n(0)] Wanted),
    /// Asks how many requests there were. A list of [`super::Count`] follows, and the connection ends.
    #[n(5)]
    Counts,
}

/// What the process got from the daemon, perhaps before the daemon's restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Seen {
    #[n(0)]
    pub has_links: bool,
    /// The address and port at which visitors arrive.
    #[n(1)]
    pub http: Option<String>,
    #[n(2)]
    pub https: Option<String>,
}
