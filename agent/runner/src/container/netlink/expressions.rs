//! Encodes nftables rules in the kernel's format (linux/netfilter/nf_tables.h).
//!
//! A rule is a list of expressions. Most expressions load a value into register 1, or compare that
//! register with a constant. The first comparison that fails ends the rule.

use super::socket::{Attributes, CREATE, Message, list, send_batch};
use disco_model::base::address_range::AddressRange;
use rustix::net::netlink::NETFILTER;
use std::{
    io,
    net::{IpAddr, Ipv4Addr},
};

/// Families of tables: for IPv4, for IPv6, and for the packets that one interface receives.
pub(crate) const IPV4: u8 = 2;
pub(crate) const IPV6: u8 = 10;
pub(crate) const NETDEV: u8 = 5;
/// Hooks: the points in the kernel's packet path at which a chain can be attached.
pub(crate) const PREROUTING: u32 = 0;
pub(in crate::container) const INPUT: u32 = 1;
pub(in crate::container) const FORWARD: u32 = 2;
pub(in crate::container) const OUTPUT: u32 = 3;
pub(crate) const POSTROUTING: u32 = 4;
/// For the family `NETDEV`.
pub(in crate::container) const INGRESS: u32 = 0;

/// States of a packet's connection.
pub(in crate::container) const INVALID: u32 = 1;
pub(in crate::container) const ESTABLISHED: u32 = 2;
/// An ICMP error about the connection, or the reset with which a rule refuses it.
pub(in crate::container) const RELATED: u32 = 4;

/// Flags of TCP.
pub(in crate::container) const SYN: u8 = 2;
pub(in crate::container) const RESET: u8 = 4;
pub(in crate::container) const ACK: u8 = 16;

/// Types of messages.
const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const GET_CHAIN: u16 = 4;
const NEW_RULE: u16 = 6;
const GET_RULE: u16 = 7;
const DELETE_RULE: u16 = 8;
/// The id of the nftables subsystem within netfilter.
const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;

/// Registers.
const VERDICT: u32 = 0;
const REGISTER_1: u32 = 1;
const REGISTER_2: u32 = 2;

/// Carries out the changes atomically: either all of them or none.
///
/// # Errors
/// As netlink(7).
pub(in crate::container) fn commit(mut changes: Vec<Message>) -> io::Result<()> {
    let last_change = changes.len();
    changes.insert(0, batch_marker(BATCH_BEGIN));
    changes.push(batch_marker(BATCH_END));
    send_batch(NETFILTER, &changes, last_change)
}

/// Lets the kernel check the changes, and load their modules, without carrying them out. The kernel
/// discards a batch that has no end, which is how `nft --check` works too.
pub(super) fn dry_run(mut changes: Vec<Message>) -> io::Result<()> {
    let last_change = changes.len();
    changes.insert(0, batch_marker(BATCH_BEGIN));
    send_batch(NETFILTER, &changes, last_change)
}

fn batch_marker(kind: u16) -> Message {
    Message::new(kind, 0, Attributes::with_header(&[0, 0, 0, SUBSYSTEM as u8]))
}

pub(in crate::container) fn message(
    kind: u16,
    flags: u16,
    family: u8,
    attributes: impl FnOnce(Attributes) -> Attributes,
) -> Message {
    Message::new(
        SUBSYSTEM << 8 | kind,
        flags,
        attributes(Attributes::with_header(&[family, 0, 0, 0])),
    )
}

pub(in crate::container) fn table(family: u8, name: &str) -> Message {
    message(NEW_TABLE, CREATE, family, |table| table.text(1, name))
}

pub(crate) fn delete_table(family: u8, name: &str) -> Message {
    message(DELETE_TABLE, 0, family, |table| table.text(1, name))
}

/// Returns the messages that create an empty table, replacing any table with this name.
pub(in crate::container) fn fresh_table(family: u8, name: &str) -> Vec<Message> {
    // Only a table that exists can be deleted.
    vec![table(family, name), delete_table(family, name), table(family, name)]
}

/// Inserts a rule at the start of a chain. `iptables` and `nft` show the comment.
pub(crate) fn insert_rule(
    family: u8,
    table: &str,
    chain: &str,
    rule: Rule,
    comment: &str,
) -> Message {
    let length = u8::try_from(comment.len() + 1).expect("comments are short");
    let comment = [&[0, length], comment.as_bytes(), &[0]].concat();
    message(NEW_RULE, CREATE, family, |rest| {
        rest.text(1, table).text(2, chain).nest(4, rule.expressions).with(7, &comment)
    })
}

pub(crate) fn delete_rule(family: u8, table: &str, chain: &str, handle: &[u8]) -> Message {
    message(DELETE_RULE, 0, family, |attributes| {
        attributes.text(1, table).text(2, chain).with(3, handle)
    })
}

/// Replaces all rules of a chain.
pub(crate) fn replace_rules(family: u8, table: &str, chain: &str, rule: Rule) -> [Message; 2] {
    [
        message(DELETE_RULE, 0, family, |attributes| attributes.text(1, table).text(2, chain)),
        message(NEW_RULE, CREATE, family, |attributes| {
            attributes.text(1, table).text(2, chain).nest(4, rule.expressions)
        }),
    ]
}

/// All chains of this machine. Each chain consists of its family (one byte), three other bytes, and
/// its attributes.
///
/// # Errors
/// As netlink(7).
pub(crate) fn all_chains() -> io::Result<Vec<Vec<u8>>> {
    list(NETFILTER, message(GET_CHAIN, 0, 0, |all| all))
}

/// All rules of a chain, in the same form as [`all_chains`].
///
/// # Errors
/// As netlink(7).
pub(crate) fn all_rules(family: u8, table: &str, chain: &str) -> io::Result<Vec<Vec<u8>>> {
    list(NETFILTER, message(GET_RULE, 0, family, |all| all.text(1, table).text(2, chain)))
}

/// Like [`all_rules`], for all chains of a table.
pub(in crate::container) fn rules_of_table(family: u8, table: &str) -> io::Result<Vec<Vec<u8>>> {
    list(NETFILTER, message(GET_RULE, 0, family, |all| all.text(1, table)))
}

/// The `device` of a base chain that is not attached to one interface.
pub(in crate::container) const NO_DEVICE: Option<&str> = None;

/// Returns the messages that create the base chain `name` in `table`, with its `rules`. `kind` is
/// the chain's type, "filter" or "nat". The kernel runs the chain at `hook`, before chains with a
/// higher `priority` number. `device` is the interface to attach the chain to, and is used only
/// with the family `NETDEV`.
#[expect(clippy::too_many_arguments, reason = "the calls read like the lines of a table")]
pub(in crate::container) fn chain(
    family: u8,
    table: &str,
    name: &str,
    kind: &str,
    hook: u32,
    priority: i32,
    device: Option<&str>,
    rules: Vec<Rule>,
) -> Vec<Message> {
    // The numbers are the attribute types `NFTA_HOOK_*` and `NFTA_CHAIN_*`.
    let mut hook_attributes =
        Attributes::default().number(1, hook).number(2, priority.cast_unsigned());
    if let Some(device) = device {
        hook_attributes = hook_attributes.text(3, device);
    }
    let chain = message(NEW_CHAIN, CREATE, family, |chain| {
        chain.text(1, table).text(3, name).nest(4, hook_attributes).text(7, kind)
    });
    with_rules(chain, family, table, name, rules)
}

/// Returns the messages that create a chain without a hook, with its `rules`. Packets reach it only
/// through a jump such as [`Rule::go_to`], so create it before the rules that name it.
pub(in crate::container) fn regular_chain(
    family: u8,
    table: &str,
    name: &str,
    rules: Vec<Rule>,
) -> Vec<Message> {
    with_rules(
        message(NEW_CHAIN, CREATE, family, |chain| chain.text(1, table).text(3, name)),
        family,
        table,
        name,
        rules,
    )
}

/// The verdict to continue in another chain, and not to come back.
pub(super) fn verdict_go_to(chain: &str) -> Attributes {
    Attributes::default()
        .nest(2, Attributes::default().number(1, (-4_i32).cast_unsigned()).text(2, chain))
}

/// Returns the message `chain`, which creates the chain `name`, followed by the messages that
/// append `rules` to that chain.
fn with_rules(
    chain: Message,
    family: u8,
    table: &str,
    name: &str,
    rules: Vec<Rule>,
) -> Vec<Message> {
    const NLM_F_APPEND: u16 = 0x800;
    const NFTA_RULE_TABLE: u16 = 1;
    const NFTA_RULE_CHAIN: u16 = 2;
    const NFTA_RULE_EXPRESSIONS: u16 = 4;

    let rules = rules.into_iter().map(|rule| {
        message(NEW_RULE, CREATE | NLM_F_APPEND, family, |attributes| {
            attributes
                .text(NFTA_RULE_TABLE, table)
                .text(NFTA_RULE_CHAIN, name)
                .nest(NFTA_RULE_EXPRESSIONS, rule.expressions)
        })
    });
    [chain].into_iter().chain(rules).collect()
}

/// The expressions of a rule.
#[derive(Clone, Debug)]
pub(in crate::container) struct Rule {
    expressions: Attributes,
    is_ipv6: bool,
}

impl Rule {
    /// `family`: which kind of addresses the rule reads.
    pub(in crate::container) fn new(family: u8) -> Rule {
        Rule { expressions: Attributes::default(), is_ipv6: family == IPV6 }
    }

    pub(in crate::container) fn add(self, name: &str, data: Attributes) -> Rule {
        Rule {
            expressions: self
                .expressions
                .nest(1, Attributes::default().text(1, name).nest(2, data)),
            ..self
        }
    }

    // ---- values

    /// Information about the packet: NFT_META_*.
    fn about_packet(self, key: u32) -> Rule {
        self.add("meta", Attributes::default().number(1, REGISTER_1).number(2, key))
    }

    /// The name of the interface through which the packet leaves.
    pub(crate) fn interface_out(self) -> Rule {
        self.about_packet(7)
    }

    /// The name of the interface through which the packet arrived.
    pub(crate) fn interface_in(self) -> Rule {
        self.about_packet(6)
    }

    /// Loads bytes from the packet. `base` is 1 for the IPv4 or IPv6 header, and 2 for the TCP or
    /// UDP header.
    fn bytes(self, base: u32, offset: u32, length: u32) -> Rule {
        self.add(
            "payload",
            Attributes::default()
                .number(1, REGISTER_1)
                .number(2, base)
                .number(3, offset)
                .number(4, length),
        )
    }

    pub(in crate::container) fn source(self) -> Rule {
        if self.is_ipv6 { self.bytes(1, 8, 16) } else { self.bytes(1, 12, 4) }
    }

    pub(crate) fn destination(self) -> Rule {
        if self.is_ipv6 { self.bytes(1, 24, 16) } else { self.bytes(1, 16, 4) }
    }

    /// The packet's destination port.
    pub(in crate::container) fn destination_port(self) -> Rule {
        self.bytes(2, 2, 2)
    }

    /// The packet's source port.
    pub(crate) fn source_port(self) -> Rule {
        self.bytes(2, 0, 2)
    }

    /// The sequence number of a TCP packet.
    pub(crate) fn sequence_number(self) -> Rule {
        self.bytes(2, 4, 4)
    }

    /// The flags of a TCP packet, as far as they are in `mask`.
    pub(in crate::container) fn tcp_flags(self, mask: u8) -> Rule {
        self.transport_is(6).bytes(2, 13, 1).masked([mask])
    }

    // ---- comparisons

    pub(crate) fn masked<const N: usize>(self, mask: [u8; N]) -> Rule {
        self.masked_in(REGISTER_1, mask)
    }

    pub(super) fn masked_in<const N: usize>(self, register: u32, mask: [u8; N]) -> Rule {
        let zero = Attributes::default().with(1, &[0; N]);
        let data =
            Attributes::default().number(1, register).number(2, register).number(3, N as u32);
        self.add("bitwise", data.nest(4, Attributes::default().with(1, &mask)).nest(5, zero))
    }

    /// Matches packets whose source address is in `range`, which must be of the rule's family.
    pub(in crate::container) fn source_is_in(self, range: AddressRange) -> Rule {
        let mask = range.mask();
        match range.first() {
            IpAddr::V4(first) => {
                self.source().masked([mask[12], mask[13], mask[14], mask[15]]).is(&first.octets())
            }
            IpAddr::V6(first) => self.source().masked(mask).is(&first.octets()),
        }
    }

    /// Loads the time to live (TTL) of an IPv4 packet.
    pub(in crate::container) fn ttl(self) -> Rule {
        self.bytes(1, 8, 1)
    }

    pub(in crate::container) fn differs_from(self, value: &[u8]) -> Rule {
        self.compare(true, value)
    }

    /// Matches a packet with a forged source address: the route to that address does not lead
    /// through the interface at which the packet arrived. This is a reverse path check.
    pub(in crate::container) fn source_is_spoofed(self) -> Rule {
        const INTERFACE: u32 = 1;
        const OF_SOURCE_AND_INPUT: u32 = 1 | 8;
        self.add(
            "fib",
            Attributes::default()
                .number(1, REGISTER_1)
                .number(2, INTERFACE)
                .number(3, OF_SOURCE_AND_INPUT),
        )
        .is(&[0; 4])
    }

    /// Matches every `count`th packet that reaches this expression, for round-robin balancing.
    pub(in crate::container) fn one_in(self, count: usize) -> Rule {
        self.add(
            "numgen",
            Attributes::default().number(1, REGISTER_1).number(2, count as u32).number(3, 0),
        )
        .is(&[0; 4])
    }

    pub(in crate::container) fn socket_mark_is(self, mark: u32) -> Rule {
        self.about_packet(3).is(&mark.to_ne_bytes())
    }

    fn compare(self, differs: bool, value: &[u8]) -> Rule {
        self.add(
            "cmp",
            Attributes::default()
                .number(1, REGISTER_1)
                .number(2, differs.into())
                .nest(3, Attributes::default().with(1, value)),
        )
    }

    pub(in crate::container) fn is(self, value: &[u8]) -> Rule {
        self.compare(false, value)
    }

    /// Matches an interface name. It compares only the name and its terminating zero, as iptables
    /// does, so that iptables can display this rule.
    pub(crate) fn equals_interface(self, name: &str) -> Rule {
        self.compare(false, &[name.as_bytes(), &[0]].concat())
    }

    /// Matches an interface name, padded with zeros to its full 16 bytes.
    pub(crate) fn equals_name(self, name: &str) -> Rule {
        self.compare(false, &padded(name))
    }

    pub(crate) fn differs_from_name(self, name: &str) -> Rule {
        self.compare(true, &padded(name))
    }

    /// Matches packets by transport protocol number: 6 for TCP, 17 for UDP.
    pub(crate) fn transport_is(self, protocol: u8) -> Rule {
        self.about_packet(16).is(&[protocol])
    }

    /// Matches if the packet's protocol (IPv4 or IPv6) is the family of this rule.
    pub(crate) fn of_family(self) -> Rule {
        let protocol = if self.is_ipv6 { [0x86, 0xdd] } else { [8, 0] };
        self.about_packet(1).is(&protocol)
    }

    /// Matches if the packet is addressed to this machine.
    pub(crate) fn destination_is_local(self) -> Rule {
        const ADDRESS_TYPE: u32 = 3;
        const OF_DESTINATION: u32 = 2;
        const LOCAL: u32 = 2;
        self.add(
            "fib",
            Attributes::default()
                .number(1, REGISTER_1)
                .number(2, ADDRESS_TYPE)
                .number(3, OF_DESTINATION),
        )
        .is(&LOCAL.to_ne_bytes())
    }

    /// Matches if a bit of the connection's property `key` (NFT_CT_*) is set, or is clear if `has`
    /// is false.
    fn connection_has(self, key: u32, bit: u32, has: bool) -> Rule {
        self.add("ct", Attributes::default().number(1, REGISTER_1).number(2, key))
            .masked(bit.to_ne_bytes())
            .compare(has, &[0; 4])
    }

    /// Matches any of these states.
    pub(in crate::container) fn connection_is(self, states: u32) -> Rule {
        self.connection_has(0, states, true)
    }

    /// Matches if the connection's mark has any of these bits.
    pub(in crate::container) fn connection_is_marked(self, bits: u32) -> Rule {
        self.connection_has(3, bits, true)
    }

    pub(crate) fn connection_is_new(self) -> Rule {
        self.connection_has(0, 1 << 3, true)
    }

    /// Whether the connection's destination was changed (DNAT).
    pub(crate) fn connection_was_redirected(self, was: bool) -> Rule {
        self.connection_has(2, 1 << 5, was)
    }

    // ---- actions

    fn set(self, register: u32, value: &[u8]) -> Rule {
        self.add(
            "immediate",
            Attributes::default().number(1, register).nest(2, Attributes::default().with(1, value)),
        )
    }

    pub(in crate::container) fn drop(self) -> Rule {
        self.verdict(0)
    }

    /// Answers a TCP packet as if no program listened on its port.
    pub(in crate::container) fn reject_with_reset(self) -> Rule {
        const TCP_RESET: u32 = 1;
        self.add("reject", Attributes::default().number(1, TCP_RESET).with(2, &[0]))
    }

    /// Answers any packet with ICMP's "port unreachable".
    pub(in crate::container) fn reject_with_icmp(self) -> Rule {
        let code = if self.is_ipv6 { 4 } else { 3 };
        self.add("reject", Attributes::default().number(1, 0).with(2, &[code]))
    }

    pub(in crate::container) fn go_to(self, chain: &str) -> Rule {
        self.add(
            "immediate",
            Attributes::default().number(1, VERDICT).nest(2, verdict_go_to(chain)),
        )
    }

    /// Lowers the maximum segment size (MSS) that a TCP SYN announces to what the packet's route
    /// can carry. In `nft` syntax, this is `tcp option maxseg size set rt mtu`.
    pub(in crate::container) fn clamp_segments(self) -> Rule {
        const NFT_RT_TCPMSS: u32 = 3;
        const HOST_TO_NETWORK: u32 = 1;
        const MSS_BYTES: u32 = 2;
        let load_route_mss = Attributes::default()
            .number(1, REGISTER_1) // NFTA_RT_DREG
            .number(2, NFT_RT_TCPMSS); // NFTA_RT_KEY
        let to_network_order = Attributes::default()
            .number(1, REGISTER_1) // NFTA_BYTEORDER_SREG
            .number(2, REGISTER_1) // NFTA_BYTEORDER_DREG
            .number(3, HOST_TO_NETWORK) // NFTA_BYTEORDER_OP
            .number(4, MSS_BYTES) // NFTA_BYTEORDER_LEN
            .number(5, MSS_BYTES); // NFTA_BYTEORDER_SIZE
        let write_tcp_option = Attributes::default()
            .with(2, &[2]) // NFTA_EXTHDR_TYPE: the option MSS
            .number(3, 2) // NFTA_EXTHDR_OFFSET: after the option's kind and length
            .number(4, MSS_BYTES) // NFTA_EXTHDR_LEN
            .number(6, 1) // NFTA_EXTHDR_OP: a TCP option
            .number(7, REGISTER_1); // NFTA_EXTHDR_SREG
        self.add("rt", load_route_mss)
            .add("byteorder", to_network_order)
            .add("exthdr", write_tcp_option)
    }

    /// Source NAT to this address.
    pub(in crate::container) fn snat_to(self, address: Ipv4Addr) -> Rule {
        self.translate(0, address)
    }

    /// Sends the connection to the same port of another address.
    pub(in crate::container) fn dnat_to(self, address: Ipv4Addr) -> Rule {
        self.translate(1, address)
    }

    fn translate(self, kind: u32, address: Ipv4Addr) -> Rule {
        self.set(REGISTER_1, &address.octets()).add(
            "nat",
            Attributes::default().number(1, kind).number(2, IPV4.into()).number(3, REGISTER_1),
        )
    }

    pub(in crate::container) fn accept(self) -> Rule {
        self.verdict(1)
    }

    fn verdict(self, code: u32) -> Rule {
        let verdict = Attributes::default().nest(2, Attributes::default().number(1, code));
        self.add("immediate", Attributes::default().number(1, VERDICT).nest(2, verdict))
    }

    /// Source NAT: replaces the packet's source address with the address of the outgoing interface.
    /// The kernel translates replies back.
    pub(crate) fn masquerade(self) -> Rule {
        self.add("masq", Attributes::default())
    }

    pub(crate) fn mark_connection(self, mark: u32) -> Rule {
        self.set(REGISTER_1, &mark.to_ne_bytes())
            .add("ct", Attributes::default().number(2, 3).number(4, REGISTER_1))
    }

    /// Sends the connection to another address and port (destination NAT).
    pub(in crate::container) fn redirect(self, to: IpAddr, port: u16) -> Rule {
        const NFT_NAT_DNAT: u32 = 1;
        // The `nat` expression reads the new address and port from registers, so load them first.
        let (family, rule) = match to {
            IpAddr::V4(to) => (IPV4, self.set(REGISTER_1, &to.octets())),
            IpAddr::V6(to) => (IPV6, self.set(REGISTER_1, &to.octets())),
        };
        let nat = Attributes::default()
            .number(1, NFT_NAT_DNAT) // NFTA_NAT_TYPE
            .number(2, family.into()) // NFTA_NAT_FAMILY
            .number(3, REGISTER_1) // NFTA_NAT_REG_ADDR_MIN
            .number(5, REGISTER_2); // NFTA_NAT_REG_PROTO_MIN
        rule.set(REGISTER_2, &port.to_be_bytes()).add("nat", nat)
    }
}

fn padded(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(16, 0);
    bytes
}
