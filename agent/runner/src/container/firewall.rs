//! Lets containers through the node's firewall.
//!
//! Docker, ufw and firewalld set up rules that drop forwarded packets, which includes the traffic of our containers. An accept rule in our
//! own nftables table would not help, because a packet must be accepted by every table. So we add two rules to the firewall's own chain, as
//! Docker does, and remove these rules together with the interface.

use super::{
    expressions::{self as nft, Rule},
    legacy,
    netlink::attributes,
};

/// A chain that filters the packets that this machine forwards.
struct Chain {
    family: u8,
    table: String,
    name: String,
    /// Whether it refuses the packets that no rule accepts.
    refuses: bool,
}

impl Chain {
    fn mentions(&self, word: &str) -> bool {
        let rules = nft::all_rules(self.family, &self.table, &self.name).unwrap_or_default();
        rules.iter().any(|rule| rule.windows(word.len()).any(|part| part == word.as_bytes()))
    }

    /// Whether this chain is managed by a known program: iptables, which Docker and ufw use, or firewalld.
    fn is_known(&self) -> bool {
        self.name == "FORWARD" && self.table == "filter" || self.table == "firewalld"
    }
}

/// Adds rules that accept the packets of an interface, unless they exist, and marks them with `comment`. Returns a hint for the user if a
/// firewall may still refuse the packets.
pub(crate) fn let_through(interface: &str, comment: &str) -> Option<String> {
    let (known, others): (Vec<Chain>, Vec<Chain>) = all().into_iter().filter(|chain| chain.refuses).partition(Chain::is_known);
    for chain in known.iter().filter(|chain| !chain.mentions(&format!("{comment}\0"))) {
        let rule =
            |rule: Rule| nft::first_rule(chain.family, &chain.table, &chain.name, rule.equals_interface(interface).accept(), comment);
        let rules = vec![rule(Rule::new(chain.family).interface_in()), rule(Rule::new(chain.family).interface_out())];
        if let Err(error) = nft::carry_out(rules) {
            log::warn!("cannot add a rule to the chain {} of the table {}: {error}", chain.name, chain.table);
        }
    }
    // Give no hint for a chain that mentions `disco`, because the administrator has probably added a rule for our interfaces already.
    if let Some(Chain { table, name, .. }) = others.iter().find(|chain| !chain.mentions("disco")) {
        return Some(format!(
            "this node's firewall may refuse connections of this container: in the chain `{name}` of the table `{table}` (nftables), accept \
             the interfaces `disco*`"
        ));
    }
    let allow = |way| format!("`iptables-legacy -I FORWARD -{way} disco+ -j ACCEPT`");
    legacy::refuses()
        .then(|| format!("this node's firewall refuses connections of containers: allow them with {} and {}", allow('i'), allow('o')))
}

/// Removes the rules with this comment, even from chains that no longer refuse packets.
pub(super) fn forget(comment: &str) {
    let comment = [comment.as_bytes(), &[0]].concat();
    for Chain { family, table, name: chain, .. } in all().iter().filter(|chain| chain.is_known()) {
        for rule in nft::all_rules(*family, table, chain).unwrap_or_default() {
            let handle = attributes(&rule[4..]).into_iter().find(|(kind, _)| *kind == 3);
            if let Some((_, handle)) = handle.filter(|_| rule.windows(comment.len()).any(|part| part == comment)) {
                let _ = nft::carry_out(vec![nft::no_rule(*family, table, chain, handle)]);
            }
        }
    }
}

fn all() -> Vec<Chain> {
    nft::all_chains().unwrap_or_default().iter().filter_map(|chain| read(chain)).collect()
}

fn read(chain: &[u8]) -> Option<Chain> {
    const INET: u8 = 1;
    let (family, found) = (*chain.first()?, attributes(chain.get(4..)?));
    let value = |wanted: u16| found.iter().find(|(kind, _)| *kind == wanted).map(|(_, value)| *value);
    let text = |wanted| Some(String::from_utf8_lossy(value(wanted)?).trim_end_matches('\0').to_owned());
    let (table, name, kind) = (text(1)?, text(3)?, text(7)?);
    let hook = attributes(value(4)?).into_iter().find(|(kind, _)| *kind == 1)?.1;
    let drops = value(5).is_some_and(|policy| policy == [0; 4]);
    let forwards = [nft::IPV4, nft::IPV6, INET].contains(&family) && kind == "filter" && hook == nft::FORWARD.to_be_bytes();
    // firewalld refuses packets with the chain's last rule, not with the chain's policy.
    let refuses = drops || table == "firewalld";
    forwards.then_some(Chain { family, table, name, refuses })
}
