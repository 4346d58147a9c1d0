//! The rules of the security group that let `disco` reach the nodes' port.
//!
//! Users may add rules of their own for this port, which Disco must not remove with its own. So
//! each rule that Disco adds has a description that begins with `MARK`.

use super::{
    super::{AwsProvider, error::aws_error},
    network::peer,
    propagation::until_known,
};
use crate::ProviderError;
use disco_model::cluster::node::PORT;
use sigv4_ec2::{DescribedRule, Peer, Rule};

const MARK: &str = "disco: ";
/// The limits of a rule's description (EC2 API Reference, `IpRange`).
const DESCRIPTION_CHARS_MAX: usize = 255;
const DESCRIPTION_PUNCTUATION: &str = " ._-:/()#,@[]+=&;{}!$*";

/// Who may reach the nodes' port, besides the nodes themselves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortAccess {
    pub admitted: Vec<AdmittedSource>,
    /// How many rules, for any port, count against the group's quota of IPv4 rules.
    pub ipv4_rule_count: usize,
}

/// The source of a rule that opens the nodes' port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmittedSource {
    /// An address range, or the id of a security group or prefix list. If the rule opens other
    /// ports too, ` (with other ports)` is appended, so that the rule is not mistaken for one of
    /// the ranges in the user's option `allow`.
    pub source: String,
    /// Who added the rule, and when. `None`: the rule is not marked as Disco's.
    pub origin: Option<String>,
}

impl AwsProvider {
    /// Reads who may reach the nodes' port. Returns `None` if EC2 does not list the group.
    pub fn port_access(&self, group: &str) -> Result<Option<PortAccess>, ProviderError> {
        let rules = self.client.describe_ingress(group);
        let rules = rules.map_err(|e| aws_error("read the rules of the security group", e))?;
        Ok(rules.map(|rules| PortAccess {
            admitted: rules.iter().filter_map(|rule| admitted_source(rule, group)).collect(),
            ipv4_rule_count: rules
                .iter()
                .filter(|it| !matches!(it.rule.peer, Peer::Ipv6(_)))
                .count(),
        }))
    }

    /// Adds rules to the security `group` that let these address `ranges` reach the nodes' port.
    /// The description of a new rule is `MARK`, followed by `origin`, a free text that says where
    /// the rule comes from. An existing rule keeps its description.
    pub fn open_port(
        &self,
        group: &str,
        ranges: &[String],
        origin: &str,
    ) -> Result<(), ProviderError> {
        let is_valid = |c: &char| c.is_ascii_alphanumeric() || DESCRIPTION_PUNCTUATION.contains(*c);
        let description: String = MARK
            .chars()
            .chain(origin.chars())
            .filter(is_valid)
            .take(DESCRIPTION_CHARS_MAX)
            .collect();
        let rules = port_rules(ranges);
        // AWS may not know a newly created group yet, so retry while it answers "not found".
        until_known(|| self.client.authorize_ingress_with_description(group, &rules, &description))
            .map_err(|e| aws_error("open the nodes' port", e))
    }

    /// Removes the rules that let these address ranges reach the nodes' port.
    pub fn close_port(&self, group: &str, from: &[String]) -> Result<(), ProviderError> {
        let rules = port_rules(from);
        until_known(|| self.client.revoke_ingress(group, &rules))
            .map_err(|e| aws_error("close the nodes' port", e))
    }
}

fn port_rules(from: &[String]) -> Vec<Rule> {
    from.iter().map(|range| Rule::tcp(PORT, peer(range))).collect()
}

/// Describes whom this rule of the security group `group` lets in at the nodes' port. Returns
/// `None` if the rule does not cover that port, or only lets the group's own members in.
///
/// For a rule that Disco has added, the result's `origin` is the description after `MARK`, which
/// says who added it and when. For a user's own rule, `origin` is `None`.
fn admitted_source(described: &DescribedRule, group: &str) -> Option<AdmittedSource> {
    let DescribedRule { rule, description, .. } = described;
    let (Peer::Ipv4(source) | Peer::Ipv6(source) | Peer::Group(source) | Peer::PrefixList(source)) =
        &rule.peer;
    if !rule.lets_in_tcp(PORT) || source == group {
        return None;
    }

    // Disco writes only rules for exactly this port, so a wider rule must be the user's.
    if *rule != Rule::tcp(PORT, rule.peer.clone()) {
        return Some(AdmittedSource {
            source: format!("{source} (with other ports)"),
            origin: None,
        });
    }
    let origin = description.as_deref().and_then(|text| text.strip_prefix(MARK));
    Some(AdmittedSource { source: source.clone(), origin: origin.map(str::to_owned) })
}
