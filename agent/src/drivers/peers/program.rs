//! Sends a `discod` binary to another node during an upgrade, and finds the servers that a device
//! asks for one.

use super::Peers;
use crate::drivers::{artifacts::OutgoingArtifact, programs::deflate};
use disco_model::{base::ids::NodeId, query::ManagerAddress};
use disco_os::helpers;
use disco_pki::ExpectedServer;
use futures_lite::{Stream, StreamExt, stream};
use proto::{Channel, v1};
use tonic::Status;

impl Peers {
    /// Returns a channel for each address of `server`, which must prove that it is a manager.
    pub(crate) async fn channels_to_manager(&self, server: &ManagerAddress) -> Vec<Channel> {
        let addresses = self.resolve_seed(server).await;
        let addresses = addresses.unwrap_or_else(|| vec![server.address.clone()]);
        addresses.iter().map(|at| self.channel(at, ExpectedServer::Manager(None))).collect()
    }

    /// Sends a program to a node, compressed.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn keep_program(
        &self,
        node: NodeId,
        address: &str,
        sha256: String,
        program: OutgoingArtifact,
    ) -> Result<(), Status> {
        let pieces = pieces_of(sha256, program);
        self.request_client(node, address).keep_program(pieces).await.map(drop)
    }
}

/// Returns the messages that announce and carry `program`. If a piece cannot be read, the stream
/// ends, and the node refuses the program because it is incomplete.
fn pieces_of(
    sha256: String,
    program: OutgoingArtifact,
) -> impl Stream<Item = v1::ProgramPiece> + Send {
    let first = v1::ProgramPiece { sha256, total: program.length, ..Default::default() };
    let rest = program.chunks.map_while(Result::ok).then(|piece| async move {
        // Compressing takes too long for the thread that answers heartbeats.
        let data = helpers::unblock(move || deflate(&piece)).await;
        v1::ProgramPiece { data, is_deflated: true, ..Default::default() }
    });
    stream::once(first).chain(rest)
}
