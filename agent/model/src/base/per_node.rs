//! The names of *per-node volumes*: a global service has one volume of each name on each node.
//!
//! If such a service declares the volume `buffer`, its spec mounts `buffer@*`. On the node
//! `shop12`, that stands for the volume `buffer@shop12`, which is an ordinary volume in all other
//! respects. Its options are those of the *declared name*, `buffer`.

use alloc::{borrow::Cow, format, string::String};

/// What a spec has in place of a node's name.
const ANY_NODE: &str = "*";

/// Splits the name of a per-node volume into its declared name and its node's part. Returns `None`
/// for any other volume, and for a bind mount.
pub fn split(name: &str) -> Option<(&str, &str)> {
    if name.starts_with('/') { None } else { name.split_once('@') }
}

/// Whether `name` is that of one node's volume, or stands for those of all nodes.
pub fn is_per_node(name: &str) -> bool {
    split(name).is_some()
}

/// Whether `name` stands for the volumes of all nodes, like `buffer@*`.
pub fn is_pattern(name: &str) -> bool {
    split(name).is_some_and(|(_, node)| node == ANY_NODE)
}

/// Returns `buffer` for `buffer@shop12` and for `buffer@*`. Other names stay as they are.
pub fn declared_name(name: &str) -> &str {
    split(name).map_or(name, |(declared, _)| declared)
}

/// Returns the name under which a global service mounts the volume `name`.
pub fn pattern(name: &str) -> String {
    format!("{}@{ANY_NODE}", declared_name(name))
}

/// Returns the name of the volume that the node `node_name` has for the declared name of `name`.
pub fn name_on(name: &str, node_name: &str) -> String {
    format!("{}@{}", declared_name(name), node_part(node_name))
}

/// Whether `name` is that of a per-node volume of the node `node_name`.
pub fn belongs_to(name: &str, node_name: &str) -> bool {
    split(name).is_some_and(|(_, node)| node == node_part(node_name))
}

/// Whether the name `mount` in a spec stands for `volume`, at least on one node.
pub fn covers(mount: &str, volume: &str) -> bool {
    mount == volume
        || (is_pattern(mount)
            && is_per_node(volume)
            && declared_name(mount) == declared_name(volume))
}

/// Returns a node's name without the characters that have a meaning in a volume's name.
fn node_part(node_name: &str) -> Cow<'_, str> {
    const SPECIAL: [char; 2] = ['/', '*'];
    if node_name.contains(SPECIAL) {
        node_name.replace(SPECIAL, "_").into()
    } else {
        node_name.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_covers_the_volumes_of_all_nodes_and_nothing_else() {
        assert_eq!(name_on("blog/data@*", "a/*"), "blog/data@a__");
        assert!(belongs_to("data@a__", "a/*") && !belongs_to("data@*", "*"));
        for (volume, is_covered) in [("data@n1", true), ("data", false), ("data2@n1", false)] {
            assert_eq!(covers(&pattern("data"), volume), is_covered, "{volume}");
        }
        assert!(!covers("data", "data@n1") && !is_per_node("/srv/@data"));
    }
}
