//! Finds out whether the old form of iptables (`iptables-legacy`) refuses the packets that this
//! machine forwards.
//!
//! Unlike nftables, legacy iptables can only replace a whole table at once, so we only read its
//! rules and never change them. The formats are those of linux/netfilter_ipv4/ip_tables.h.

use disco_os::syscall::socket_option;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use std::{fs, io};

const IPT_SO_GET_INFO: i32 = 64;
const IPT_SO_GET_ENTRIES: i32 = 65;
const INFORMATION_BYTES: usize = 84;
/// The size of the header that precedes the rules. The header has the table's name, the size of the
/// rules, and four unused bytes.
const HEADER_BYTES: usize = 40;
/// The position of a field in the table's information. The field holds the offset of the FORWARD
/// chain's last rule, whose verdict is the chain's policy.
const POLICY_OF_FORWARD: usize = 64;
const RULES_SIZE_OFFSET: usize = 80;

/// Whether the chain FORWARD drops packets by default and has no exception for us. Any rule of the
/// table that mentions our interfaces counts as an exception.
pub(super) fn refuses() -> bool {
    // Check first whether the table exists, because asking for its rules would make the kernel
    // create it.
    let tables = fs::read_to_string("/proc/net/ip_tables_names").unwrap_or_default();
    tables.lines().any(|table| table == "filter")
        && read().is_ok_and(|(information, entries)| drops(&information, &entries) == Some(true))
}

/// Reads the table `filter` of legacy iptables from the kernel. Returns its raw `struct
/// ipt_getinfo`, and its raw `struct ipt_get_entries` with the rules.
fn read() -> io::Result<(Vec<u8>, Vec<u8>)> {
    let socket = socket_with(
        AddressFamily::INET,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(ipproto::RAW),
    )?;

    // First ask how many bytes the rules take, and then ask for the rules. Both structs begin with
    // 32 bytes for the table's name. In the second struct, the size of the rules follows.
    let mut information = vec![0; INFORMATION_BYTES];
    information[..6].copy_from_slice(b"filter");
    socket_option(&socket, libc::IPPROTO_IP, IPT_SO_GET_INFO, &mut information)?;
    let size = number(&information, RULES_SIZE_OFFSET).unwrap_or(0);
    let mut entries = vec![0; HEADER_BYTES + size as usize];
    entries[..6].copy_from_slice(b"filter");
    entries[32..36].copy_from_slice(&size.to_ne_bytes());
    socket_option(&socket, libc::IPPROTO_IP, IPT_SO_GET_ENTRIES, &mut entries)?;
    Ok((information, entries))
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// Returns whether the policy of the chain FORWARD is to drop, and no rule mentions Disco's
/// interfaces. The arguments are the raw results of `read`. Returns `None` if they are too short.
fn drops(information: &[u8], entries: &[u8]) -> Option<bool> {
    const DROP: u32 = u32::MAX;
    let policy_rule = HEADER_BYTES + number(information, POLICY_OF_FORWARD)? as usize;
    let target_offset = usize::from(u16::from_ne_bytes(
        entries.get(policy_rule + 88..policy_rule + 90)?.try_into().ok()?,
    ));
    let mentions_disco = entries.windows(5).any(|part| part == b"disco");
    Some(number(entries, policy_rule + target_offset + 32)? == DROP && !mentions_disco)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_policy_is_the_verdict_of_the_last_rule() {
        let mut information = vec![0; INFORMATION_BYTES];
        information[POLICY_OF_FORWARD..POLICY_OF_FORWARD + 4]
            .copy_from_slice(&152_u32.to_ne_bytes());
        let table = |verdict: i32| {
            let mut entries = vec![0; HEADER_BYTES + 2 * 152];
            let last = HEADER_BYTES + 152;
            entries[last + 88..last + 90].copy_from_slice(&112_u16.to_ne_bytes());
            entries[last + 144..last + 148].copy_from_slice(&verdict.to_ne_bytes());
            entries
        };
        assert_eq!(
            (drops(&information, &table(-1)), drops(&information, &table(-2))),
            (Some(true), Some(false))
        );
        let mut named = table(-1);
        named[60..66].copy_from_slice(b"disco+");
        assert_eq!((drops(&information, &named), drops(&information, &[])), (Some(false), None));
    }
}
