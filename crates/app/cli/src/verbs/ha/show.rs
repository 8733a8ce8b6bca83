//! Prints the state of high availability.

use crate::context::Context;
use crate::quote::escape;
use crate::table::print_screen_table;
use crate::units::format_time;
use anyhow::Result;
use cairn_ha::status::{GroupStatus, Status};
use cairn_top::ha::{nodes, resources};

pub fn json(value: &impl serde::Serialize) -> Result<()> {
    println!("{}", serde_json::to_string_pretty(value)?);
    Ok(())
}

fn groups(groups: &[GroupStatus]) {
    print_screen_table(resources(groups));
    for (group, error) in groups.iter().filter_map(|group| Some((group, group.error.as_ref()?))) {
        let past = if group.state == "running" { "runs, after this error: " } else { "" };
        println!("{}: {past}{}", escape(&group.name), escape(error));
    }
    for (name, site) in groups.iter().flat_map(|group| group.recovery_sites.iter().map(|it| (escape(&group.name), it)))
    {
        match &site.obstacle {
            Some(why) => println!("{name}: would not start in cluster {}: {}", escape(&site.peer), escape(why)),
            None => println!("{name}: stands by in cluster {}", escape(&site.peer)),
        }
    }
}

pub fn group(context: &Context, group: Option<&GroupStatus>) -> Result<()> {
    if context.json() {
        return json(&group);
    }
    group.into_iter().for_each(|group| groups(std::slice::from_ref(group)));
    Ok(())
}

pub fn status(context: &Context, status: &Status) -> Result<()> {
    if context.json() {
        return json(status);
    }
    if status.stage.is_some() {
        println!("The cluster is stopped; `cairn cluster start` starts it.");
    }
    for (host, until) in &status.maintenance {
        println!(
            "Rebuilds are held back for {} until {}.",
            escape(host),
            format_time(until.saturating_mul(1_000_000_000))
        );
    }
    match status.nodes.is_empty() {
        true => println!("No host has joined; run `cairn ha join` on each."),
        false => print_screen_table(nodes(&status.nodes)),
    }
    if !status.groups.is_empty() {
        println!();
        groups(&status.groups);
    }
    Ok(())
}

pub fn config(context: &Context, status: &Status) -> Result<()> {
    if context.json() {
        return json(&status.config);
    }
    status.config.iter().for_each(|(key, value)| println!("{key}={value}"));
    Ok(())
}
