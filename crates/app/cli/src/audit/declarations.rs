//! Each command declares its facts, and one that changes something names its route or says why it has none.

use crate::Cli;
use crate::tree::walk;
use cairn_admin::access::Role;
use cairn_command::facts::{Api, Destroys, Facts, Mark};
use clap::{Command, CommandFactory};

/// An argument with such a name is most likely secret.
const SECRET_NAMES: [&str; 4] = ["command", "token", "url", "value"];

fn leaves(root: &Command) -> impl Iterator<Item = (String, &Command, Facts)> {
    walk(root).into_iter().filter(|(_, command)| !command.has_subcommands()).map(|(path, command)| {
        let facts = *command.get::<Facts>().unwrap_or_else(|| panic!("`{path}` needs #[command(add = Facts::…)]"));
        (path, command, facts)
    })
}

#[test]
fn each_change_names_a_route_of_the_openapi_document_or_a_reason_to_have_none() {
    let document = cairn_mgmt::openapi();
    for (command, definition, facts) in leaves(&Cli::command()) {
        let marks = definition.get_arguments().filter_map(|arg| arg.get::<Mark>());
        let of_arguments = marks.filter_map(|mark| if let Mark::Changes(api, _) = mark { Some(*api) } else { None });
        for api in of_arguments.chain(facts.change) {
            match api {
                Api::Lacks(reason) => assert!(!reason.is_empty(), "{command}"),
                Api::Route(route) => {
                    let (method, path) = route.split_once(' ').unwrap();
                    let operation = &document["paths"][format!("/api/v1{path}")][method.to_lowercase()];
                    assert!(operation.is_object(), "{command}: {route}");
                }
            }
        }
    }
}

#[test]
fn list_and_show_only_read_and_a_viewer_changes_nothing() {
    for (path, command, facts) in leaves(&Cli::command()) {
        let must_read = ["list", "show"].contains(&command.get_name()) || facts.remote_role == Some(Role::Viewer);
        assert!(!must_read || facts.change.is_none(), "{path}");
    }
}

#[test]
fn no_secret_and_no_dry_run_of_a_change_lacks_its_mark() {
    for (path, command, _) in leaves(&Cli::command()).filter(|(.., facts)| facts.change.is_some()) {
        for arg in command.get_arguments() {
            let id = arg.get_id().as_str();
            let mark = arg.get::<Mark>();
            assert!(!SECRET_NAMES.contains(&id) || matches!(mark, Some(Mark::Secret)), "{path}: {id}");
            assert!(id != "dry_run" || matches!(mark, Some(Mark::DryRun)), "{path}: {id}");
        }
    }
}

#[test]
fn a_command_destroys_more_than_it_names_if_its_route_does_and_then_takes_yes() {
    let document = cairn_mgmt::openapi();
    for (command, definition, facts) in leaves(&Cli::command()) {
        let marks = definition.get_arguments().filter_map(|arg| match arg.get::<Mark>()? {
            Mark::Changes(api, destroys) => Some((*api, *destroys)),
            _ => None,
        });
        let takes_yes = definition.get_arguments().any(|arg| arg.get_id() == "yes");
        for (api, destroys) in marks.chain(facts.change.map(|api| (api, facts.destroys))) {
            assert!(destroys != Destroys::More || takes_yes, "{command} needs --yes");
            // The parameter that it sets deletes nothing.
            let Some(Api::Route(route)) = Some(api).filter(|_| command != "license set") else { continue };
            let (method, path) = route.split_once(' ').unwrap();
            let rules = &document["paths"][format!("/api/v1{path}")][method.to_lowercase()]["x-cairn"];
            assert_eq!(destroys == Destroys::More, rules["destroys"] == "more", "{command}: {route}");
        }
    }
}
