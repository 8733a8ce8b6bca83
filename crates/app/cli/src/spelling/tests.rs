//! The tables agree with the commands, the reference and the audit log.

use super::*;

fn words(line: &str) -> Vec<OsString> {
    ["cairn"].into_iter().chain(line.split(' ')).map(OsString::from).collect()
}

fn translated(line: &str) -> String {
    parse(&words(line)).unwrap().words[1..].join(" ".as_ref()).into_string().unwrap()
}

/// Every command below `command`, with its words.
fn walk(path: &str, command: &Command) -> Vec<(String, Command)> {
    let below = |inner: &Command| {
        let path = format!("{path} {}", inner.get_name()).trim_start().to_owned();
        [vec![(path.clone(), inner.clone())], walk(&path, inner)].concat()
    };
    command.get_subcommands().flat_map(below).collect()
}

#[test]
fn the_tree_is_consistent() {
    listed_tree().debug_assert();
}

#[test]
fn only_the_commands_that_verb_lacks_need_the_whole_tree() {
    let verbs = Cli::command();
    for (path, _) in walk("", &tree()) {
        assert_eq!(is_grafted(&words(&format!("-c a {path}")), &verbs), find(&verbs, &path).is_none(), "{path}");
    }
}

#[test]
fn a_command_is_translated_wherever_its_options_stand() {
    for (typed, expected) in [
        ("cs delete 1025 -f", "rm-cs 1025 -f"),
        ("-c cs cs -o json delete 1025", "-c cs -o json rm-cs 1025"),
        ("-Mc volume volume show show", "-Mc volume volume info show"),
        ("-Mcc volume show -- -a", "-Mcc volume info -- -a"),
        ("--msm config --cluster=a config list", "--msm config --cluster=a get-config"),
        ("kv create k v", "kv put --revision=0 k v"),
        ("directory set /a quota-files=1", "set-attr -p /a quota-files=1"),
        ("volume info show", "volume info show"),
        ("cluster cmd b volume show a", "cluster cmd b volume show a"),
        ("--msm m --as-viewer cs list -o text -c a", "--output=json --cluster=a --msm=m --as-viewer stat"),
        ("user show u --mds-addr a,b", "--output=json --mds-addr=a --mds-addr=b user list"),
        ("backup show 1 --target t", "--output=json backup list --target=t"),
    ] {
        assert_eq!(translated(typed), expected);
    }
}

#[test]
fn a_shorthand_changes_one_argument_that_exists() {
    let root = tree();
    for Shorthand { name, command, option, .. } in SHORTHANDS {
        let arguments =
            |path| find(&root, path).unwrap().get_arguments().map(|it| (it.is_hide_set(), it.is_required_set()));
        let changed = arguments(name).zip(arguments(command)).filter(|(new, old)| new != old).count();
        assert_eq!(changed, usize::from(!matches!(option, Preset::Same)), "{name}");
    }
}

#[test]
fn the_source_of_a_thing_only_reads() {
    for thing in THINGS {
        let typed = words(&format!("{} show 1", thing.noun));
        let invocation = parse(&typed).unwrap();
        assert!(invocation.view.is_some() && !invocation.is_json, "{}", thing.noun);
        assert!(crate::audit::change_of(&typed, &invocation.matches).is_none(), "{}", thing.noun);
    }
}

#[test]
fn the_audit_log_has_the_words_that_were_typed_without_secrets() {
    for (line, expected) in [
        ("cs delete 1025", Some("cairn cs delete 1025")),
        ("cs delete 1025 --dry-run", None),
        ("file show a", None),
        ("kv create k secret", Some("cairn kv create k (hidden)")),
        ("license set -p secret", Some("cairn license set -p (hidden)")),
        ("peer create secret", Some("cairn peer create (hidden)")),
    ] {
        let change = crate::audit::change_of(&words(line), &parse(&words(line)).unwrap().matches);
        assert_eq!(change.map(|it| it.text()).as_deref(), expected);
    }
}

#[test]
fn what_can_be_created_can_be_listed_shown_and_deleted() {
    for (path, noun) in walk("", &listed_tree()) {
        let has = |verb: &str| noun.find_subcommand(verb).is_some_and(|it| !it.is_hide_set());
        assert!(!["info", "add", "remove"].into_iter().any(has), "{path} needs a line in ALIASES");
        assert!(!has("list") || has("show"), "{path} needs a line in THINGS");
        assert!(!has("create") || (has("list") && has("delete")), "{path}");
    }
}

#[test]
fn the_reference_lists_the_other_names() {
    let reference = std::fs::read_to_string("../../../docs/guide/cli.md").unwrap();
    let aliases: String = ALIASES.iter().map(|(name, alias)| format!("| `{name}` | `{alias}` |\n")).collect();
    let row = |it: &Shorthand| format!("| `{}` | `{}` |\n", it.name, expansion(it.name).unwrap().join(" "));
    let shorthands: String = SHORTHANDS.iter().map(row).collect();
    let row = |it: &Thing| {
        let list = if it.columns.is_empty() { String::new() } else { format!("`{} list`, ", it.noun) };
        let (argument, form) = (it.argument.replace('|', "\\|"), if it.is_shared { "array" } else { "object" });
        format!("| {list}`{} show {argument}` | `{}` | {form} |\n", it.noun, it.source.split(" -").next().unwrap())
    };
    for rows in [aliases, shorthands, THINGS.iter().map(row).collect()] {
        assert!(reference.contains(&format!("---|\n{rows}\n")), "the reference needs:\n{rows}");
    }
}
