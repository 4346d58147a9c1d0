//! The cluster's instances, with an index by node. A plan asks for the instance of each node
//! several times.

use disco_model::{
    base::ids::{NodeId, OperationId},
    machines::instance::InstanceRecord,
};
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use std::{
    collections::BTreeMap,
    fmt,
    ops::{Deref, DerefMut},
    sync::OnceLock,
};

/// All instances, read and stored as a map by the id of their launch operation.
#[derive(Clone, Default)]
pub struct InstanceTable {
    by_operation: BTreeMap<OperationId, InstanceRecord>,
    /// A cached index by node. Every change to the table clears it.
    by_node: OnceLock<BTreeMap<NodeId, OperationId>>,
}

impl InstanceTable {
    pub(in crate::logic::state) fn of(&self, node: NodeId) -> Option<&InstanceRecord> {
        let index = || {
            self.iter()
                .rev()
                .filter_map(|(operation, instance)| Some((instance.node?, *operation)))
                .collect()
        };
        self.get(self.by_node.get_or_init(index).get(&node)?)
    }
}

impl Deref for InstanceTable {
    type Target = BTreeMap<OperationId, InstanceRecord>;

    fn deref(&self) -> &Self::Target {
        &self.by_operation
    }
}

impl DerefMut for InstanceTable {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.by_node.take();
        &mut self.by_operation
    }
}

impl PartialEq for InstanceTable {
    fn eq(&self, other: &InstanceTable) -> bool {
        self.by_operation == other.by_operation
    }
}

impl Eq for InstanceTable {}

impl fmt::Debug for InstanceTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.by_operation.fmt(f)
    }
}

impl<C> Encode<C> for InstanceTable {
    fn encode<W: encode::Write>(
        &self,
        encoder: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        self.by_operation.encode(encoder, context)
    }
}

impl<'b, C> Decode<'b, C> for InstanceTable {
    fn decode(decoder: &mut Decoder<'b>, context: &mut C) -> Result<InstanceTable, decode::Error> {
        Ok(InstanceTable { by_operation: decoder.decode_with(context)?, by_node: OnceLock::new() })
    }
}
