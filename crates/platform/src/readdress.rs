//! Finds and replaces whole IP addresses in text, without side effects.

use std::net::IpAddr;
use std::ops::Range;

/// The old and the new address of one host.
pub type AddressChange = (IpAddr, IpAddr);

/// Replaces each old address with its new one, in one pass, so that hosts can exchange addresses.
pub fn replace_addresses(text: &str, changes: &[AddressChange]) -> String {
    let mut replaced = text.to_owned();
    for (range, address) in find_addresses(text).into_iter().rev() {
        if let Some((_, new)) = changes.iter().find(|(old, new)| *old == address && old != new) {
            replaced.replace_range(range, &new.to_string());
        }
    }
    replaced
}

/// Returns `true` if `text` has `address` as a whole address, and not as part of a longer one.
pub fn contains_address(text: &str, address: IpAddr) -> bool {
    find_addresses(text).iter().any(|(_, found)| *found == address)
}

/// Returns the first IP address in a URL, or in a list of URLs.
pub fn first_address(text: &str) -> Option<IpAddr> {
    find_addresses(text).first().map(|(_, address)| *address)
}

/// Returns the command that replaces an address in the URLs of `files`, which are already quoted.
pub(crate) fn replacement_command((old, new): AddressChange, files: &str) -> String {
    let (old, new) = match old {
        IpAddr::V4(_) => (old.to_string().replace('.', r"\."), new.to_string()),
        IpAddr::V6(_) => (format!(r"\[{old}\]"), format!("[{new}]")),
    };
    format!("sed -i --follow-symlinks 's#//{old}:#//{new}:#gI' {files}")
}

/// Returns the addresses in `text`, in order. A part of a host name is no address, and neither is
/// the name of a member or a Node.
fn find_addresses(text: &str) -> Vec<(Range<usize>, IpAddr)> {
    let mut found = Vec::new();
    let mut start = 0;
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        // Outside an IPv6 address, a colon precedes a port or a value.
        let is_whole = word.parse::<IpAddr>().is_ok();
        let mut part_start = start;
        for part in word.split(|character| character == ':' && !is_whole) {
            let range = part_start..part_start + part.len();
            part_start = range.end + 1;
            if let Ok(address) = part.parse()
                && !is_name(text, &range)
            {
                found.push((range, address));
            }
        }
        start += piece.len();
    }
    found
}

fn is_separator(character: char) -> bool {
    !character.is_ascii_alphanumeric() && !".:-_".contains(character)
}

fn is_name(text: &str, range: &Range<usize>) -> bool {
    let before = text.get(..range.start).unwrap_or_default();
    let key = before.trim_end_matches([' ', '"', '\'', '=', ':']);
    let name_keys = ["name", "NAME", "hostname-override", "system:node"];
    name_keys.iter().any(|name_key| key.ends_with(name_key))
        || text.as_bytes().get(range.end) == Some(&b'=')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_addresses_are_replaced() {
        let changes = [("10.0.0.1", "10.0.0.2"), ("10.0.0.2", "10.0.0.1"), ("fd00::1", "fd01::a")];
        let changes = changes.map(|(old, new)| (old.parse().unwrap(), new.parse().unwrap()));
        let replaced = [
            (
                "https://10.0.0.1:2380,https://10.0.0.2:2380",
                "https://10.0.0.2:2380,https://10.0.0.1:2380",
            ),
            ("é host: 10.0.0.1\r\n", "é host: 10.0.0.2\r\n"),
            ("--node-ip=10.0.0.1,fd00::1\"", "--node-ip=10.0.0.2,fd01::a\""),
            ("https://[FD00:0::1]:2379", "https://[fd01::a]:2379"),
            ("10.0.0.1=http://10.0.0.1:1", "10.0.0.1=http://10.0.0.2:1"),
        ];
        for (text, expected) in replaced {
            assert_eq!(replace_addresses(text, &changes), expected);
        }

        let kept = "10.0.0.11:2379 110.0.0.1 10.0.0.1.example ip-10.0.0.1 [fd00::11]:1 fd00::1:2 \
            --name=10.0.0.1 ETCD_NAME=\"10.0.0.1\" system:node:10.0.0.1";
        assert_eq!(replace_addresses(kept, &changes), kept);
        assert!(!contains_address(kept, changes[0].0));
    }
}
