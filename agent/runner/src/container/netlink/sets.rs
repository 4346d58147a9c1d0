//! Encodes nftables sets for IPv4. A set's key consists of fields of a packet, such as its
//! destination address and port. A rule can look a packet up in a set, or add it to the set and
//! count it there.

use super::{
    expressions::{IPV4, Rule, message, verdict_go_to},
    socket::{Attributes, CREATE, Message, attributes, each, find},
};
use rustix::net::netlink::NETFILTER;
use std::{io, time::Duration};

/// Types of messages.
const NEW_SET: u16 = 9;
const NEW_ELEMENTS: u16 = 12;
const GET_ELEMENTS: u16 = 13;
const DELETE_ELEMENTS: u16 = 14;
/// The first register of four bytes.
const FIRST_KEY_REGISTER: u32 = 8;
/// An attribute holds at most 64 KB.
const ELEMENTS_AT_ONCE: usize = 512;

/// A part of a key. An address is its number; see [`port`] and [`protocol`] for the others.
#[derive(Clone, Copy)]
pub(in crate::container) enum KeyField {
    /// The address under this mask.
    Source(u32),
    Destination(u32),
    Protocol,
    SourcePort,
    Port,
}

/// The mask for a whole address.
pub(in crate::container) const FULL_MASK: u32 = u32::MAX;

pub(in crate::container) fn port(port: u16) -> u32 {
    u32::from(port) << 16
}

pub(in crate::container) fn protocol(udp: bool) -> u32 {
    (if udp { 17 } else { 6 }) << 24
}

#[derive(Clone, Copy)]
pub(in crate::container) struct Set<'a, const N: usize> {
    pub table: &'a str,
    pub name: &'a str,
    pub key: [KeyField; N],
}

/// What a rule does with the element for its packet.
#[derive(Clone, Copy)]
pub(in crate::container) enum SetUpdate {
    /// Counts the packet. The element's timeout runs from its first packet.
    First = 0,
    /// Counts the packet. The element's timeout starts again.
    Newest = 1,
    Forget = 2,
}

/// An element that rules have made.
pub(in crate::container) struct CountedElement<const N: usize> {
    pub key: [u32; N],
    pub packets: u64,
    pub expires_in: Duration,
}

impl<const N: usize> Set<'_, N> {
    /// Returns the messages that create this set with these elements.
    pub(in crate::container) fn make(
        self,
        keys: impl IntoIterator<Item = [u32; N]>,
    ) -> Vec<Message> {
        self.filled(self.declare(0, |set| set), keys.into_iter().map(element))
    }

    /// Returns the messages that replace all elements of this existing set.
    pub(in crate::container) fn replace(
        self,
        keys: impl IntoIterator<Item = [u32; N]>,
    ) -> Vec<Message> {
        // A delete message that names no elements empties the set.
        self.filled(
            message(DELETE_ELEMENTS, 0, IPV4, |list| self.named(list)),
            keys.into_iter().map(element),
        )
    }

    /// Makes a map from keys to chains, for [`Rule::verdict_map`].
    pub(in crate::container) fn make_map(
        self,
        chains: impl IntoIterator<Item = ([u32; N], String)>,
    ) -> Vec<Message> {
        const MAP: u32 = 8;
        const OF_VERDICTS: u32 = 0xffff_ff00;
        let elements =
            chains.into_iter().map(|(key, chain)| element(key).nest(2, verdict_go_to(&chain)));
        self.filled(self.declare(MAP, |set| set.number(6, OF_VERDICTS)), elements)
    }

    /// Returns the message that creates a set in which [`Rule::update_set`] counts connections, for
    /// `disco link ls` and the metrics. The kernel adds the elements itself, and deletes each one
    /// after `lifetime`.
    pub(in crate::container) fn make_counting(
        self,
        elements_max: u32,
        lifetime: Duration,
    ) -> Message {
        const EXPIRING_AND_CHANGED_BY_RULES: u32 = 0x30;
        const SWEPT_EVERY_MS: u32 = 60_000;
        let size = Attributes::default().number(1, elements_max);
        let lifetime = (lifetime.as_millis() as u64).to_be_bytes();
        self.declare(EXPIRING_AND_CHANGED_BY_RULES, |set| {
            set.nest(9, size).with(11, &lifetime).number(12, SWEPT_EVERY_MS)
        })
    }

    /// Reads the elements that rules have added to this set, each with its packet count and the
    /// time until it expires.
    ///
    /// # Errors
    /// As netlink(7).
    pub(in crate::container) fn read_elements(self) -> io::Result<Vec<CountedElement<N>>> {
        // The paths of nested netlink attributes that lead to each value.
        const ELEMENT_LIST: &[u16] = &[3];
        const KEY_DATA: &[u16] = &[1, 1];
        const PACKET_COUNTER: &[u16] = &[7, 2, 2];
        const EXPIRATION_MS: &[u16] = &[5];
        let parse_element = |(_, element): (u16, &[u8])| {
            let number = |path| Some(u64::from_be_bytes(*find(element, path)?.first_chunk()?));
            let key: [[u8; 4]; N] = find(element, KEY_DATA)?.as_chunks().0.try_into().ok()?;
            Some(CountedElement {
                key: key.map(u32::from_be_bytes),
                packets: number(PACKET_COUNTER)?,
                expires_in: Duration::from_millis(number(EXPIRATION_MS)?),
            })
        };
        let mut elements = Vec::new();
        each(NETFILTER, message(GET_ELEMENTS, 0, IPV4, |list| self.named(list)), |answer| {
            // Each answer begins with a header of 4 bytes.
            let list = find(&answer[4..], ELEMENT_LIST).unwrap_or_default();
            elements.extend(attributes(list).into_iter().filter_map(parse_element));
        })?;
        Ok(elements)
    }

    fn named(self, attributes: Attributes) -> Attributes {
        attributes.text(1, self.table).text(2, self.name)
    }

    /// Returns the message that creates this set, without elements. `flags` are the kernel's
    /// `NFT_SET_*` flags, and `add_attributes` appends any further attributes.
    fn declare(self, flags: u32, add_attributes: impl FnOnce(Attributes) -> Attributes) -> Message {
        // The kernel's netlink attributes for a set.
        const NFTA_SET_FLAGS: u16 = 3;
        const NFTA_SET_KEY_TYPE: u16 = 4;
        const NFTA_SET_KEY_LEN: u16 = 5;
        const NFTA_SET_ID: u16 = 10;
        // The data types of the `nft` tool.
        const TYPE_IPADDR: u32 = 7;
        const TYPE_INET_PROTOCOL: u32 = 12;
        const TYPE_INET_SERVICE: u32 = 13;

        // The key's type consists of six bits for each field. Only `nft list` reads it.
        let type_of = |field: &KeyField| match field {
            KeyField::Source(_) | KeyField::Destination(_) => TYPE_IPADDR,
            KeyField::Protocol => TYPE_INET_PROTOCOL,
            KeyField::SourcePort | KeyField::Port => TYPE_INET_SERVICE,
        };
        let key_type = self.key.iter().fold(0, |key_type, field| key_type << 6 | type_of(field));
        // The key has `N` fields, each padded to four bytes.
        let key_bytes = 4 * N as u32;
        // The kernel requires an id, but any will do, because the rules refer to sets by name.
        let set_id = 1;
        message(NEW_SET, CREATE, IPV4, |set| {
            add_attributes(
                self.named(set)
                    .number(NFTA_SET_FLAGS, flags)
                    .number(NFTA_SET_KEY_TYPE, key_type)
                    .number(NFTA_SET_KEY_LEN, key_bytes)
                    .number(NFTA_SET_ID, set_id),
            )
        })
    }

    /// Returns the message `first`, followed by messages that add `elements` to this set. The
    /// elements are split into batches, because the size of an attribute is limited.
    fn filled(self, first: Message, elements: impl Iterator<Item = Attributes>) -> Vec<Message> {
        let mut messages = vec![first];
        let mut elements = elements.peekable();
        while elements.peek().is_some() {
            let batch = elements
                .by_ref()
                .take(ELEMENTS_AT_ONCE)
                .fold(Attributes::default(), |attributes, item| attributes.nest(1, item));
            messages
                .push(message(NEW_ELEMENTS, CREATE, IPV4, |list| self.named(list).nest(3, batch)));
        }
        messages
    }
}

fn element<const N: usize>(key: [u32; N]) -> Attributes {
    Attributes::default()
        .nest(1, Attributes::default().with(1, key.map(u32::to_be_bytes).as_flattened()))
}

impl Rule {
    pub(in crate::container) fn require_in_set<const N: usize>(self, set: Set<N>) -> Rule {
        self.load(&set.key)
            .add("lookup", Attributes::default().text(1, set.name).number(2, FIRST_KEY_REGISTER))
    }

    /// Continues in the chain that the map has for the packet, if any.
    pub(in crate::container) fn verdict_map<const N: usize>(self, map: Set<N>) -> Rule {
        self.load(&map.key).add(
            "lookup",
            Attributes::default().text(1, map.name).number(2, FIRST_KEY_REGISTER).number(3, 0),
        )
    }

    pub(in crate::container) fn update_set<const N: usize>(
        self,
        set: Set<N>,
        note: SetUpdate,
    ) -> Rule {
        let counter = Attributes::default().text(1, "counter");
        self.load(&set.key).add(
            "dynset",
            Attributes::default()
                .text(1, set.name)
                .number(3, note as u32)
                .number(4, FIRST_KEY_REGISTER)
                .nest(7, counter),
        )
    }

    /// Adds the expressions that copy the packet's fields for `key` into consecutive registers,
    /// where a set lookup or update reads them.
    fn load(mut self, key: &[KeyField]) -> Rule {
        const IP_HEADER: u32 = 1;
        const TRANSPORT_HEADER: u32 = 2;
        const NFT_META_L4PROTO: u32 = 16;
        // Attribute types, from linux/netfilter/nf_tables.h.
        const DESTINATION_REGISTER: u16 = 1;
        const META_KEY: u16 = 2;
        const PAYLOAD_BASE: u16 = 2;
        const PAYLOAD_OFFSET: u16 = 3;
        const PAYLOAD_LENGTH: u16 = 4;
        for (field, register) in key.iter().zip(FIRST_KEY_REGISTER..) {
            let into_register = Attributes::default().number(DESTINATION_REGISTER, register);
            let (header, offset, length, mask) = match *field {
                KeyField::Source(mask) => (IP_HEADER, 12, 4, mask),
                KeyField::Destination(mask) => (IP_HEADER, 16, 4, mask),
                KeyField::SourcePort => (TRANSPORT_HEADER, 0, 2, FULL_MASK),
                // The destination port.
                KeyField::Port => (TRANSPORT_HEADER, 2, 2, FULL_MASK),
                KeyField::Protocol => {
                    self = self.add("meta", into_register.number(META_KEY, NFT_META_L4PROTO));
                    continue;
                }
            };
            self = self.add(
                "payload",
                into_register
                    .number(PAYLOAD_BASE, header)
                    .number(PAYLOAD_OFFSET, offset)
                    .number(PAYLOAD_LENGTH, length),
            );
            if mask != FULL_MASK {
                self = self.masked_in(register, mask.to_be_bytes());
            }
        }
        self
    }
}
