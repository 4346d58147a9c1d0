//! Finds the node that a user has named.

use crate::terminal::message::Failure;
use disco_model::refusal::RefusalReason;
use proto::v1;

/// Finds a node by its id, by its name, or by a unique prefix of its id that has at least four
/// characters, in this order of preference.
pub fn find<'a>(nodes: &'a [v1::Node], name_or_id: &str) -> Result<&'a v1::Node, Failure> {
    if let Some(node) = nodes.iter().find(|n| n.id == name_or_id) {
        return Ok(node);
    }
    let by_name: Vec<_> = nodes.iter().filter(|n| n.name == name_or_id).collect();
    let by_prefix: Vec<_> =
        nodes.iter().filter(|n| name_or_id.len() >= 4 && n.id.starts_with(name_or_id)).collect();
    match (by_name.as_slice(), by_prefix.as_slice()) {
        ([node], _) | ([], [node]) => Ok(node),
        ([], []) => Err(Failure::negative(format!("there is no node `{name_or_id}`"))
            .not_found(Some(RefusalReason::NoNode { node: name_or_id.into() }))
            .hint("`disco node ls` lists them")),
        (matches @ [_, ..], _) | ([], matches) => {
            let ids: Vec<_> = matches.iter().map(|n| n.id.as_str()).collect();
            Err(Failure::negative(format!("`{name_or_id}` matches {} nodes", matches.len()))
                .hint(format!("use one of these ids: {}", ids.join(", "))))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_found_by_name_id_or_a_unique_prefix_of_its_id() {
        let node = |id: &str, name: &str| v1::Node {
            id: id.into(),
            name: name.into(),
            ..Default::default()
        };
        let nodes = [
            node("00ab000000000001", "n1"),
            node("00ab100000000002", "n2"),
            node("ff00000000000003", "n2"),
        ];
        for (wanted, found) in [("n1", 0), ("00ab100000000002", 1), ("00ab1", 1), ("ff00", 2)] {
            assert_eq!(
                find(&nodes, wanted).map(|n| n.id.as_str()),
                Ok(nodes[found].id.as_str()),
                "{wanted}"
            );
        }
        for (wanted, refused) in [
            ("n9", "there is no node `n9`"),
            ("n2", "`n2` matches 2 nodes"),
            ("00ab", "`00ab` matches 2 nodes"),
            ("ff", "there is no node `ff`"),
        ] {
            assert_eq!(find(&nodes, wanted).expect_err(wanted).what(), refused);
        }
    }
}
