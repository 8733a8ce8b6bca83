//! `cairn completions`, and `cairn complete`, which its scripts ask for the names of volumes.

use crate::context::{Context, GlobalOptions};
use crate::report::Report;
use crate::tree::{option_before_value, walk};
use crate::{Cli, Output, aliases, exit};
use anyhow::Result;
use cairn_command::facts::Mark;
use clap::{Arg, ArgAction, Args, Command, CommandFactory};
use clap_complete::Shell;
use std::ffi::OsString;
use std::time::Duration;

/// How long a key press waits for the cluster.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);
/// The first line of the function of bash and of zsh. What follows is put after it.
const FUNCTION_START: &str = "_cairn() {\n";
const BASH_VOLUMES: &str = r#"    local volumes volume
    if [[ $2 != -* ]] && volumes=$("$1" complete -- "${COMP_WORDS[@]:1:COMP_CWORD-1}" 2>/dev/null); then
        COMPREPLY=()
        while IFS= read -r volume; do
            printf -v volume %q "$volume"
            [[ $volume != "''" && $volume == "$2"* ]] && COMPREPLY+=("$volume")
        done <<< "$volumes"
        compopt +o default +o bashdefault 2>/dev/null
        return 0
    fi
"#;
const ZSH_VOLUMES: &str = r#"    local volumes
    if [[ $PREFIX != -* ]] && volumes=$("$words[1]" complete -- "${(@Q)words[2,CURRENT-1]}" 2>/dev/null); then
        compadd -- ${(f)volumes}
        return
    fi
"#;
const FISH_VOLUMES: &str = "complete -c cairn -a '(cairn complete -- (commandline -opc)[2..-1] 2>/dev/null)'";

/// Options of `completions`.
#[derive(Args, Debug)]
pub struct CompletionsArgs {
    /// The shell to write the script for.
    shell: Shell,
}

/// Options of `complete`.
#[derive(Args, Debug)]
pub struct CompleteArgs {
    /// The words between `cairn` and the one that is being completed.
    #[arg(last = true)]
    words: Vec<OsString>,
}

/// What the words before the cursor say.
#[derive(Default)]
struct Line {
    cluster: Option<String>,
    mds_addr: Vec<String>,
    expects_volume: bool,
}

/// Runs `completions`. The script is the same under `-o json`.
pub fn script(args: &CompletionsArgs) -> Report {
    println!("{}", script_for(args.shell).trim_end());
    Report::done()
}

fn script_for(shell: Shell) -> String {
    let listed = || generate(shell, &mut without_hidden(&Cli::command(), Command::new("cairn")));
    let with = |script: String, volumes: &str| script.replacen(FUNCTION_START, &[FUNCTION_START, volumes].concat(), 1);
    match shell {
        Shell::Bash => with(bash_script(), BASH_VOLUMES),
        Shell::Zsh => with(listed(), ZSH_VOLUMES),
        Shell::Fish => listed() + FISH_VOLUMES,
        _ => listed(),
    }
}

/// It offers no hidden command, and still completes the options of an alias that was typed.
fn bash_script() -> String {
    let mut root = aliases::graft(Cli::command(), true);
    let offers = |noun: &Command| {
        let names =
            |all: bool| noun.get_subcommands().filter(move |it| all || !it.is_hide_set()).map(Command::get_name);
        [true, false].map(|all| Vec::from_iter(names(all)).join(" "))
    };
    let nouns = walk(&root).into_iter().map(|(_, command)| command).chain([&root]);
    let changes: Vec<[String; 2]> = nouns.map(offers).filter(|[all, listed]| all != listed).collect();
    changes.iter().fold(generate(Shell::Bash, &mut root), |script, [all, listed]| script.replace(all, listed))
}

/// `empty` with the arguments and the listed commands of `command`. The generators would offer hidden ones too.
fn without_hidden(command: &Command, empty: Command) -> Command {
    let copy = |inner: &Command| {
        if inner.has_subcommands() {
            without_hidden(inner, Command::new(inner.get_name().to_owned().leak() as &str))
        } else {
            inner.clone()
        }
    };
    let listed = command.get_subcommands().filter(|it| !it.is_hide_set());
    let empty = empty.about(command.get_about().cloned().unwrap_or_default());
    let empty = empty.version(env!("CARGO_PKG_VERSION")).propagate_version(true);
    empty.args(command.get_arguments().cloned()).subcommands(listed.map(copy))
}

fn generate(shell: Shell, root: &mut Command) -> String {
    // The generator panics when a write fails, so it does not get standard output itself.
    let mut script = Vec::new();
    clap_complete::generate(shell, root, "cairn", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Runs `complete`. The exit code is 1 if the next word is no volume. A cluster that does not answer has none.
pub fn volumes(args: &CompleteArgs) -> Result<Report> {
    let line = Line::read(&args.words);
    if !line.expects_volume {
        return Ok(Report::done().exit(exit::FAILED));
    }
    let context = Context::new(&line);
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::Builder::new().spawn(move || {
        let _ = sender.send(context.with_cluster(async |_, cluster| Ok(cairn_admin::volumes::list(cluster).await?.0)));
    })?;
    let volumes = receiver.recv_timeout(ANSWER_TIME_MAX).ok().and_then(Result::ok).unwrap_or_default();
    let is_offered = |name: &String| !cairn_admin::volumes::is_of_s3(name) && !name.contains(char::is_control);
    let names: Vec<String> = volumes.into_iter().map(|info| info.name).filter(is_offered).collect();
    Ok(Report::new(names, |names| names.iter().for_each(|name| println!("{name}"))))
}

impl Line {
    fn read(words: &[OsString]) -> Self {
        let root = Cli::command();
        let words = aliases::expand(&[&["cairn".into()], words].concat(), &root);
        let mut line = Self::default();
        let mut command = &root;
        let mut operand_count = 0;
        let mut option: Option<&Arg> = None;
        // Bash makes three words of `--cluster=a`.
        for word in words[1..].iter().map(|word| word.to_string_lossy()).filter(|word| word != "=") {
            let (name, value) = word.split_once('=').filter(|_| word.starts_with("--")).unwrap_or((&word, ""));
            if let Some(option) = option.take() {
                line.note(option, &word);
            } else if word.starts_with('-') {
                option = option_before_value(command, name).or(option_before_value(&root, name));
                option.take_if(|_| name != word).into_iter().for_each(|option| line.note(option, value));
            } else if let Some(inner) = command.find_subcommand(word.as_ref()) {
                command = inner;
            } else {
                operand_count += 1;
            }
        }
        let repeated = || command.get_positionals().last().filter(|it| matches!(it.get_action(), ArgAction::Append));
        let next = option.or_else(|| command.get_positionals().nth(operand_count)).or_else(repeated);
        Self { expects_volume: matches!(next.and_then(Arg::get), Some(Mark::Volume)), ..line }
    }

    fn note(&mut self, option: &Arg, value: &str) {
        match option.get_id().as_str() {
            "cluster" => self.cluster = Some(value.to_owned()),
            "mds_addr" => self.mds_addr.extend(value.split(',').map(str::to_owned)),
            _ => {}
        }
    }
}

impl GlobalOptions for Line {
    fn cluster(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    fn mds_addr(&self) -> &[String] {
        &self.mds_addr
    }

    fn output(&self) -> Output {
        Output::Text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invocation::tests::words;

    #[test]
    fn volumes_are_offered_only_where_one_is_expected() {
        let read = |line: &str| Line::read(&words(line)[1..]);
        for line in ["volume show", "volume info --wait", "nbd serve a", "iscsi lun create -t t --volume"] {
            assert!(read(line).expects_volume, "{line}");
        }
        for line in ["volume", "volume create", "volume show a", "volume show -c", "volume import"] {
            assert!(!read(line).expects_volume, "{line}");
        }
        for line in ["-c b volume show", "volume show --cluster=b", "volume show --cluster = b"] {
            assert!(read(line).expects_volume && read(line).cluster.as_deref() == Some("b"), "{line}");
        }
    }

    #[test]
    fn no_script_offers_an_alias() {
        let bash = script_for(Shell::Bash);
        let offers = bash.lines().filter(|line| line.trim_start().starts_with("opts="));
        for script in [offers.collect(), script_for(Shell::Zsh), script_for(Shell::Fish)] {
            assert!(script.contains("set-journal"));
            assert!(!["make-cs", "lun-add", "serve-device"].iter().any(|alias| script.contains(alias)));
        }
        assert!([bash, script_for(Shell::Zsh)].iter().all(|script| script.contains(" complete -- ")));
    }
}
