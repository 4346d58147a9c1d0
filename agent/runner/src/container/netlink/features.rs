//! Names the kernel options that the network of containers needs, and that this kernel lacks.
//!
//! The kernel refuses a whole batch of nftables rules with "No such file or directory" if it lacks a
//! single module. So after a refusal, each feature is tried alone, without changing any rule.

use super::{
    expressions::{self as nft, IPV4, IPV6, NETDEV, Rule},
    socket::Message,
};
use rustix::io::Errno;
use std::{io, net::Ipv4Addr};

const TABLE: &str = "disco-features";

/// A kernel option, without its prefix `CONFIG_`, and nftables messages that need it.
struct Feature {
    option: &'static str,
    messages: Vec<Message>,
    /// The features that can be tried only if the kernel has this one.
    dependents: Vec<Feature>,
}

impl Feature {
    /// A feature that a chain of this `kind` needs. A "nat" chain changes the source address.
    fn of_chain(option: &'static str, family: u8, kind: &str, rules: Vec<Rule>) -> Feature {
        let (hook, device) = match (family, kind) {
            (NETDEV, _) => (nft::INGRESS, Some("lo")),
            (_, "nat") => (nft::POSTROUTING, nft::NO_DEVICE),
            _ => (nft::PREROUTING, nft::NO_DEVICE),
        };
        let mut messages = vec![nft::table(family, TABLE)];
        messages.extend(nft::chain(family, TABLE, "trial", kind, hook, 0, device, rules));
        Feature { option, messages, dependents: Vec::new() }
    }

    /// A feature that the rule from `build` needs. Its chain has no hook, so it sees no packet.
    fn of_rule(option: &'static str, family: u8, build: fn(Rule) -> Rule) -> Feature {
        let mut messages = vec![nft::table(family, TABLE)];
        messages.extend(nft::regular_chain(family, TABLE, "trial", vec![build(Rule::new(family))]));
        Feature { option, messages, dependents: Vec::new() }
    }

    fn with(self, dependents: impl Into<Vec<Feature>>) -> Feature {
        Feature { dependents: dependents.into(), ..self }
    }

    /// Returns this option if the kernel lacks it, and otherwise the missing ones that depend on it.
    fn missing(self) -> Vec<&'static str> {
        match nft::dry_run(self.messages) {
            Err(error) if may_be_missing_feature(&error) => vec![self.option],
            _ => self.dependents.into_iter().flat_map(Feature::missing).collect(),
        }
    }
}

/// The features of nftables that the network of containers always needs.
fn for_ipv4() -> Feature {
    let source_nat = Rule::new(IPV4).snat_to(Ipv4Addr::LOCALHOST);
    let marks = Feature::of_rule("NF_CONNTRACK_MARK", IPV4, |rule| rule.mark_connection(1));
    Feature::of_chain("NF_TABLES_IPV4", IPV4, "filter", Vec::new()).with([
        Feature::of_chain("NF_TABLES_NETDEV", NETDEV, "filter", Vec::new()),
        Feature::of_rule("NFT_CT", IPV4, Rule::connection_is_new).with([marks]),
        Feature::of_chain("NFT_NAT", IPV4, "nat", vec![source_nat]),
        Feature::of_rule("NFT_MASQ", IPV4, Rule::masquerade),
        Feature::of_rule("NFT_FIB_IPV4", IPV4, Rule::destination_is_local),
        Feature::of_rule("NFT_NUMGEN", IPV4, |rule| rule.one_in(2)),
        Feature::of_rule("NFT_REJECT_IPV4", IPV4, Rule::reject_with_icmp),
    ])
}

/// The further features that containers with IPv6 need.
fn for_ipv6() -> Feature {
    Feature::of_chain("NF_TABLES_IPV6", IPV6, "filter", Vec::new()).with([
        Feature::of_rule("NFT_FIB_IPV6", IPV6, Rule::destination_is_local),
        Feature::of_rule("NFT_REJECT_IPV6", IPV6, Rule::reject_with_icmp),
    ])
}

/// Whether the kernel answers like this if it lacks a module.
fn may_be_missing_feature(error: &io::Error) -> bool {
    const CODES: [Errno; 4] =
        [Errno::NOENT, Errno::OPNOTSUPP, Errno::PROTONOSUPPORT, Errno::AFNOSUPPORT];
    Errno::from_io_error(error).is_some_and(|code| CODES.contains(&code))
}

/// Like [`nft::commit`], for rules without which containers cannot run. If the kernel lacks options
/// for them, the error names those.
pub(in crate::container) fn commit_or_explain(changes: Vec<Message>) -> io::Result<()> {
    nft::commit(changes).map_err(explain)
}

/// Replaces the `error` with which the kernel has refused nftables rules by one that names the missing
/// options. Returns the error as it is if none is missing.
fn explain(error: io::Error) -> io::Error {
    if !may_be_missing_feature(&error) {
        return error;
    }
    // Most nodes need no IPv6, so blame its options only if nothing else is missing.
    let mut missing = for_ipv4().missing();
    if missing.is_empty() {
        missing = for_ipv6().missing();
    }
    if missing.is_empty() {
        return error;
    }
    lacks(&format!("nftables options ({})", missing.join(", ")))
}

/// Returns the error for a kernel that lacks `what`.
pub(in crate::container) fn lacks(what: &str) -> io::Error {
    io::Error::other(format!("the kernel lacks {what}: install its modules, or another kernel"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A network of its own, in which the kernel answers as it does for a switch, needs root. Without
    /// root, each trial is refused, and that must not count as a missing option either.
    #[test]
    fn a_complete_kernel_is_not_blamed_and_keeps_no_rule() {
        let trial = || {
            let is_root = disco_os::syscall::new_network_namespace().is_ok();
            assert_eq!(explain(Errno::NOENT.into()).kind(), io::ErrorKind::NotFound);
            if is_root {
                let mut features = vec![for_ipv4(), for_ipv6()];
                while let Some(Feature { option, messages, dependents }) = features.pop() {
                    nft::dry_run(messages).expect(option);
                    features.extend(dependents);
                }
                let unknown = |rule: Rule| rule.add("unknown", Default::default());
                assert_eq!(Feature::of_rule("UNKNOWN", IPV4, unknown).missing(), ["UNKNOWN"]);
                assert!(nft::all_chains()?.is_empty());
            }
            Ok(())
        };
        super::super::namespace::on_own_thread(trial).expect("the trial passes");
    }

    #[test]
    fn other_errors_than_those_of_a_missing_module_stay_as_they_are() {
        for code in [Errno::PERM, Errno::NOMEM, Errno::EXIST, Errno::INVAL] {
            assert_eq!(Errno::from_io_error(&explain(code.into())), Some(code));
        }
    }
}
