//! Prints the state of high availability.

use crate::quote::escape;
use crate::table::print_screen_table;
use crate::units::format_time;
use cairn_ha::status::{GroupStatus, Status};
use cairn_top::ha::{nodes, resources};
use cairn_types::Timestamp;

pub fn groups(groups: &[GroupStatus]) {
    print_screen_table(resources(groups));
    for (group, error) in groups.iter().filter_map(|group| Some((group, group.error.as_ref()?))) {
        let past = if group.state == "running" { "runs, after this error: " } else { "" };
        println!("{}: {past}{}", escape(&group.name), escape(error));
    }
    for group in groups {
        let name = escape(&group.name);
        group.strays.iter().for_each(|stray| println!("{name}: {}", escape(&stray.description)));
        if let Some(interface) = &group.dead_link {
            println!("{name}: cannot be reached, because {} of its node has no link", escape(interface));
        }
    }
    for (name, site) in groups.iter().flat_map(|group| group.recovery_sites.iter().map(|it| (escape(&group.name), it)))
    {
        match &site.obstacle {
            Some(why) => println!("{name}: would not start in cluster {}: {}", escape(&site.peer), escape(why)),
            None => println!("{name}: stands by in cluster {}", escape(&site.peer)),
        }
    }
}

pub fn status(status: Status) {
    if status.stage.is_some() {
        println!("The cluster is stopped; `cairn cluster start` starts it.");
    }
    for (host, until) in &status.maintenance {
        println!("Rebuilds are held back for {} until {}.", escape(host), format_time(Timestamp::from_secs(*until)));
    }
    if status.nodes.is_empty() {
        println!("No host has joined; run `cairn ha join` on each.")
    } else {
        print_screen_table(nodes(&status.nodes))
    }
    if !status.groups.is_empty() {
        println!();
        groups(&status.groups);
    }
}
