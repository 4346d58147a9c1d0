//! What a deploy certificate may give to the services of its project.

use minicbor::{Decode, Encode};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Rights {}
