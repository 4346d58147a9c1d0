//! Lets containers through the node's firewall.
//!
//! Docker, ufw and firewalld set up rules that drop forwarded packets, which includes the traffic
//! of our containers. An accept rule in our own nftables table would not help, because a packet
//! must be accepted by every table. So we add two rules to the firewall's own chain, as Docker
//! does, and remove these rules together with the interface. Since version 2.2, firewalld lets
//! nobody else change its table, so it is asked to trust the interface.

use super::{legacy_iptables, veth::INTERFACE_PREFIX};
use crate::container::netlink::{
    expressions as nft,
    expressions::Rule,
    socket::{attributes, find},
};
use std::process::{Command, Stdio};

const INET: u8 = 1;
const FIREWALLD: &str = "firewalld";

/// A chain that filters the packets that this machine forwards.
struct Chain {
    family: u8,
    table: String,
    name: String,
    /// Whether its policy is to drop.
    drops: bool,
}

impl Chain {
    fn rules(&self) -> Vec<Vec<u8>> {
        nft::all_rules(self.family, &self.table, &self.name).unwrap_or_default()
    }

    fn table_mentions(&self, word: &str) -> bool {
        mention(&nft::rules_of_table(self.family, &self.table).unwrap_or_default(), word)
    }

    /// Whether it refuses the packets that no other rule accepts.
    fn refuses(&self) -> bool {
        self.drops
            || self.table == FIREWALLD
            || self.rules().last().is_some_and(|rule| refuses_all(rule))
    }

    /// Whether this chain is managed by a known program: iptables, which Docker and ufw use, or
    /// firewalld.
    fn is_known(&self) -> bool {
        self.name == "FORWARD" && self.table == "filter" || self.table == FIREWALLD
    }

    /// Returns a warning that this chain may block containers, with the commands that fix it.
    fn advice(&self) -> String {
        let Chain { table, name, .. } = self;
        let family = [(nft::IPV4, "ip"), (nft::IPV6, "ip6")]
            .into_iter()
            .find(|(number, _)| *number == self.family)
            .map_or("inet", |it| it.1);
        let allow = |way| {
            format!(
                "`nft insert rule {family} {table} {name} {way} '\"{INTERFACE_PREFIX}*\"' accept`"
            )
        };
        format!(
            "the node's firewall may refuse their connections: run {} and {}, and add both to its \
             rules",
            allow("iifname"),
            allow("oifname")
        )
    }
}

fn mention(rules: &[Vec<u8>], word: &str) -> bool {
    rules.iter().any(|rule| rule.windows(word.len()).any(|part| part == word.as_bytes()))
}

/// Returns whether an nftables rule, as the kernel encodes it, rejects or drops every packet. That
/// is so if its first expression, apart from counters and logging, is such a verdict.
fn refuses_all(rule: &[u8]) -> bool {
    // The paths of nested netlink attributes that lead to each value.
    const EXPRESSIONS: &[u16] = &[4];
    const EXPRESSION_NAME: &[u16] = &[1];
    const IPTABLES_TARGET: &[u16] = &[2, 1];
    const VERDICT_CODE: &[u16] = &[2, 2, 2, 1];
    const DROP: [u8; 4] = [0; 4];

    let Some(after_header) = rule.get(4..) else { return false };
    for (_, expression) in attributes(find(after_header, EXPRESSIONS).unwrap_or_default()) {
        return match find(expression, EXPRESSION_NAME) {
            Some(b"counter\0" | b"log\0") => continue,
            Some(b"reject\0") => true,
            Some(b"target\0") => find(expression, IPTABLES_TARGET) == Some(b"REJECT\0"),
            Some(b"immediate\0") => find(expression, VERDICT_CODE) == Some(&DROP),
            _ => false,
        };
    }
    false
}

/// Makes the machine's firewall accept the forwarded packets of `interface`. Inserts accept rules,
/// marked with `comment`, into each chain of iptables or firewalld that would refuse them. Other
/// firewalls are not changed.
///
/// Returns advice for the administrator if a firewall may still refuse the packets.
pub(crate) fn allow_interface(interface: &str, comment: &str) -> Option<String> {
    let (known_chains, unknown_chains): (Vec<Chain>, Vec<Chain>) =
        all().into_iter().filter(Chain::refuses).partition(Chain::is_known);
    let mut first_advice = None;
    for chain in &known_chains {
        let has_our_rules = mention(&chain.rules(), &format!("{comment}\0"));
        if !has_our_rules {
            let advice = insert_accept_rules(chain, interface, comment);
            first_advice = first_advice.or(advice);
        }
    }
    if first_advice.is_some() {
        return first_advice;
    }

    // If an unknown table mentions our interfaces, the administrator has probably added a rule for
    // them already.
    if let Some(chain) = unknown_chains.iter().find(|chain| !chain.table_mentions(INTERFACE_PREFIX))
    {
        return Some(chain.advice());
    }
    if legacy_iptables::refuses() {
        let allow = |direction| {
            format!("`iptables-legacy -I FORWARD -{direction} {INTERFACE_PREFIX}+ -j ACCEPT`")
        };
        return Some(format!(
            "the node's firewall refuses their connections: run {} and {}",
            allow('i'),
            allow('o')
        ));
    }
    None
}

/// Inserts two rules at the start of `chain`, which accept the packets from and to `interface`.
/// They are marked with `comment`. Returns advice for the administrator if that fails.
fn insert_accept_rules(chain: &Chain, interface: &str, comment: &str) -> Option<String> {
    let insert = |rule: Rule| {
        let rule = rule.equals_interface(interface).accept();
        nft::insert_rule(chain.family, &chain.table, &chain.name, rule, comment)
    };
    let changes = vec![
        insert(Rule::new(chain.family).interface_in()),
        insert(Rule::new(chain.family).interface_out()),
    ];
    match nft::commit(changes) {
        Ok(()) => None,
        Err(_) if chain.table == FIREWALLD => ask_firewalld(chain, interface),
        Err(_) => Some(chain.advice()),
    }
}

/// Returns whether firewalld's table names `interface`, or has a wildcard for all of Disco's
/// interfaces. Searches the rules as the kernel encodes them, without parsing them.
fn firewalld_trusts(chain: &Chain, interface: &str) -> bool {
    // The kernel stores the wildcard `disco*` as a netlink attribute whose value is `disco`. Its
    // header has the length (9: four bytes of header, and five of value) and the type (1).
    const ATTRIBUTE_HEADER: &str = "\x09\0\x01\0";
    chain.table_mentions(interface)
        || chain.table_mentions(&format!("{ATTRIBUTE_HEADER}{INTERFACE_PREFIX}"))
}

/// Asks firewalld to trust the interface, and returns advice for the user if that fails. firewalld
/// forgets the setting when it restarts, but a restart changes its table, which triggers another
/// request.
fn ask_firewalld(chain: &Chain, interface: &str) -> Option<String> {
    let is_trusted = || firewalld_trusts(chain, interface);
    if !is_trusted() {
        let mut command = Command::new("timeout");
        command.args([
            "60",
            "firewall-cmd",
            "--zone=trusted",
            &format!("--change-interface={interface}"),
        ]);

        // Ignore the command's result, because its effect is checked in firewalld's table below.
        let _ = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
    // In `firewall-cmd`, `+` is a wildcard, so this command covers all of Disco's interfaces.
    let remedy = format!(
        "firewall-cmd --permanent --zone=trusted --add-interface='{INTERFACE_PREFIX}+' && firewall-cmd \
         --reload"
    );
    // The message is about the connections of containers.
    (!is_trusted()).then(|| format!("firewalld refuses their connections: run `{remedy}`"))
}

/// Removes the rules with this comment, even from chains that no longer refuse packets.
pub(super) fn remove_rules(comment: &str) {
    let comment = [comment.as_bytes(), &[0]].concat();
    for Chain { family, table, name: chain, .. } in all().iter().filter(|chain| chain.is_known()) {
        for rule in nft::all_rules(*family, table, chain).unwrap_or_default() {
            let handle = attributes(&rule[4..]).into_iter().find(|(kind, _)| *kind == 3);
            if let Some((_, handle)) = handle
                && rule.windows(comment.len()).any(|part| part == comment)
            {
                let _ = nft::commit(vec![nft::delete_rule(*family, table, chain, handle)]);
            }
        }
    }
}

fn all() -> Vec<Chain> {
    nft::all_chains().unwrap_or_default().iter().filter_map(|chain| read(chain)).collect()
}

/// Parses the kernel's description of an nftables chain. Returns `None` unless it is a filter chain
/// for forwarded IP packets.
fn read(chain: &[u8]) -> Option<Chain> {
    const NFTA_CHAIN_TABLE: u16 = 1;
    const NFTA_CHAIN_NAME: u16 = 3;
    const NFTA_CHAIN_HOOK: u16 = 4;
    const NFTA_CHAIN_POLICY: u16 = 5;
    const NFTA_CHAIN_TYPE: u16 = 7;
    const NFTA_HOOK_HOOKNUM: u16 = 1;
    const DROP: [u8; 4] = [0; 4];

    // The attributes follow a header of 4 bytes, which begins with the address family.
    let family = *chain.first()?;
    let fields = chain.get(4..)?;
    let text = |attribute: u16| {
        let bytes = find(fields, &[attribute])?;
        Some(String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned())
    };
    let table = text(NFTA_CHAIN_TABLE)?;
    let name = text(NFTA_CHAIN_NAME)?;
    let kind = text(NFTA_CHAIN_TYPE)?;
    let hook = find(fields, &[NFTA_CHAIN_HOOK, NFTA_HOOK_HOOKNUM])?;
    let drops = find(fields, &[NFTA_CHAIN_POLICY]).is_some_and(|policy| policy == DROP);

    let is_for_ip = [nft::IPV4, nft::IPV6, INET].contains(&family);
    let is_forward_filter = kind == "filter" && hook == nft::FORWARD.to_be_bytes();
    if is_for_ip && is_forward_filter { Some(Chain { family, table, name, drops }) } else { None }
}
