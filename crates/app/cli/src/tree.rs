//! Finds commands in the parser's tree, and in the words of a command line.

use clap::{Arg, Command};
use std::ffi::OsString;

/// The command with these words, such as `volume list`.
pub fn find<'a>(root: &'a Command, path: &str) -> Option<&'a Command> {
    path.split_whitespace().try_fold(root, |command, word| command.find_subcommand(word))
}

/// As [`find`], for a command that exists.
pub fn find_mut<'a>(root: &'a mut Command, path: &str) -> &'a mut Command {
    let found = path.split_whitespace().try_fold(root, |command, word| command.find_subcommand_mut(word));
    found.expect("the command exists")
}

/// Every command below `root`, with its words. A noun comes before its verbs.
pub fn walk(root: &Command) -> Vec<(String, &Command)> {
    let mut all = Vec::new();
    for command in root.get_subcommands() {
        let name = command.get_name();
        all.push((name.to_owned(), command));
        all.extend(walk(command).into_iter().map(|(path, inner)| (format!("{name} {path}"), inner)));
    }
    all
}

/// The indexes of the words that are neither an option nor the value of one of `root`. The first word is the program.
pub fn operands<'a>(words: &'a [OsString], root: &'a Command) -> impl Iterator<Item = usize> + 'a {
    let mut is_value = false;
    (1..words.len()).filter(move |index| {
        if std::mem::take(&mut is_value) {
            return false;
        }
        let word = words[*index].to_string_lossy();
        is_value = option_before_value(root, &word).is_some();
        !word.starts_with('-')
    })
}

/// The option of `command` that `word` ends with, if its value is the next word.
pub fn option_before_value<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    let with_value = || command.get_arguments().filter(|it| it.get_action().takes_values());
    let option = word.strip_prefix('-')?;
    if let Some(long) = option.strip_prefix('-') {
        return with_value().find(|it| it.get_long() == Some(long));
    }
    // In `-Mc`, the value is the next word, and in `-Mcx` the rest of this one.
    let of = |(at, short): (usize, char)| Some((at, with_value().find(|it| it.get_short() == Some(short))?));
    option.char_indices().find_map(of).filter(|(at, _)| at + 1 == option.len()).map(|(_, arg)| arg)
}
