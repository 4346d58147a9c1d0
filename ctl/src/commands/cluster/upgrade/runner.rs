//! Upgrades the runner (`discod runner`, which runs a node's tasks) on machines where only root is
//! allowed to replace the runner's program.
//!
//! The nodes must not do this themselves: a compromised daemon could then make root run any
//! program. So `disco` logs in to the machines, as it did when it installed the nodes.

use super::{ClusterSession, program_status};
use crate::{
    folder::programs::Program,
    provider::site_of,
    terminal::{message::Failure, progress::Progress},
};
use disco_model::base::listing::some_of;
use disco_os::digest::Digest;
use proto::v1;
use std::{collections::BTreeMap, rc::Rc};

/// The program that a node and its runner must have.
pub struct WantedProgram {
    pub node: v1::Node,
    pub sha256: String,
    /// `None` when returning to the program from before the last upgrade. Root has a copy of that
    /// program on the machine.
    pub program: Option<Rc<Program>>,
}

/// Upgrades each runner (the process that runs a node's tasks) that belongs to root and does not
/// run the `desired` program yet. If that fails on a node, continues with the others. Where `disco`
/// cannot do it itself, prints instructions instead.
///
/// # Errors
/// The program could not be replaced on at least one node.
pub async fn renew(
    session: &mut ClusterSession,
    progress: &Progress,
    desired: Vec<WantedProgram>,
) -> Result<(), Failure> {
    let mut outdated = Vec::new();
    for desired in desired {
        // `runner` is the digest of the runner's binary. It is empty if the daemon replaces that
        // binary itself, so that nothing needs to be done here.
        let runner = program_status(&mut session.client, &desired.node, "").await?.runner;
        if !runner.is_empty() && runner != desired.sha256 {
            outdated.push(desired);
        }
    }
    if outdated.is_empty() {
        return Ok(());
    }

    let Some(cluster) = session.context.own_cluster()? else {
        let names: Vec<&str> = outdated.iter().map(|desired| desired.node.name.as_str()).collect();
        progress.line(format!(
            "the processes that run the tasks do not have that binary yet on {}: run the same \
             command in the folder that made the cluster",
            names.join(", ")
        ));
        return Ok(());
    };

    let provider = site_of(&cluster.provider)?;
    let mut failures = Vec::new();
    let mut advice = BTreeMap::<String, Vec<String>>::new();
    for WantedProgram { node, sha256, program } in outdated {
        // `sha256` may come from a node and is passed to a root shell, so check that it is a valid
        // digest.
        let renewed = match Digest::parse(&sha256) {
            Some(digest) => {
                provider.renew_runner(&session.context, &node, &digest, program.as_deref()).await
            }
            None => Err(Failure::negative(format!(
                "node {} sent an invalid digest of its binary",
                node.name
            ))),
        };
        match renewed {
            Ok(None) => progress.line(format!(
                "{}: the process that runs the tasks has that binary, too",
                node.name
            )),
            Ok(Some(instructions)) => advice.entry(instructions).or_default().push(node.name),
            Err(failure) => failures.push(failure),
        }
    }

    for (instructions, nodes) in advice {
        progress.line(format!(
            "the process that runs the tasks does not have that binary yet on {}: {instructions}",
            some_of(&nodes)
        ));
    }
    let mut failures = failures.into_iter();
    let Some(first) = failures.next() else { return Ok(()) };
    failures.for_each(|other| progress.line(other.in_one_line()));
    Err(first.hint(
        "the nodes have that binary, but some of their task runners do not: run the command \
         again",
    ))
}
