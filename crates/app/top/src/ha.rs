//! The tables of high availability.

use crate::format::bytes;
use crate::tables::Table;
use cairn_ha::status::{GroupStatus, NodeStatus, ResourceStatus};

/// The columns of [`resources`].
pub const RESOURCES: &str = "RESOURCE GROUP STATUS NODE KIND";

/// The columns that are aligned to the left.
pub(crate) const TEXT_COLUMNS: [&str; 6] = ["RESOURCE", "GROUP", "NODE", "KIND", "WATCHDOG", "TAKES"];

pub fn nodes(nodes: &[NodeStatus]) -> Table {
    let takes = |node: &NodeStatus| {
        let words = [(true, "scripts"), (node.libvirt, "domains")].into_iter().filter(|(has, _)| *has);
        let interface =
            |name: &String| if node.dead_links.contains(name) { format!("{name} (no link)") } else { name.clone() };
        let words = words.map(|(_, word)| word.to_owned()).chain(node.interfaces.iter().map(interface));
        words.chain(node.units.iter().cloned()).collect::<Vec<_>>().join(",")
    };
    Table::new(
        nodes,
        &[
            ("NODE", &|it| it.name.clone()),
            ("STATUS", &|it| format!("{}{}", it.state, if it.spare { " (spare)" } else { "" })),
            ("GROUPS", &|it| it.group_count.to_string()),
            ("FREE_MEM", &|it| it.memory_available_bytes.map_or("-".to_owned(), |free| bytes(free as f64))),
            ("WATCHDOG", &|it| it.watchdog.clone()),
            ("TAKES", &takes),
        ],
        |it| it.state != "up" || !it.dead_links.is_empty(),
    )
}

fn needs_attention(group: &GroupStatus) -> bool {
    group.is_troubled() || !group.strays.is_empty() || group.dead_link.is_some()
}

/// The resources, by group. Those that need attention come first.
pub fn resources(groups: &[GroupStatus]) -> Table {
    let mut rows: Vec<(&GroupStatus, &ResourceStatus)> =
        groups.iter().flat_map(|group| group.resources.iter().map(move |resource| (group, resource))).collect();
    rows.sort_by_key(|(group, _)| !needs_attention(group));
    let place = |group: &GroupStatus| {
        let target = group.target.as_ref().map(|node| format!(" -> {node}")).unwrap_or_default();
        format!("{}{target}", group.node.as_deref().unwrap_or("-"))
    };
    Table::new(
        &rows,
        &[
            ("RESOURCE", &|(_, it)| it.name.clone()),
            ("GROUP", &|(group, _)| group.name.clone()),
            ("STATUS", &|(group, it)| if it.removing { "removing" } else { group.state }.to_owned()),
            ("NODE", &|(group, _)| place(group)),
            ("KIND", &|(_, it)| it.description.clone()),
        ],
        |(group, _)| needs_attention(group),
    )
}
