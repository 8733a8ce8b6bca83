//! Doc comments that are too short to say more than a name does.

const WORDS_MIN: usize = 4;
/// The docs of items with these attributes are the help of commands and of the API, where three words can be enough.
const HELP_ATTRIBUTES: [&str; 7] = ["Parser", "Args", "Subcommand", "ValueEnum", "ToSchema", "IntoParams", "utoipa"];

pub fn short_docs(text: &str) -> Vec<usize> {
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let mut found = Vec::new();
    let mut offset = 0;
    // A top-level item starts in the first column, after an empty line.
    for item in lines.chunk_by(|line, next| *line != "\n" || next.starts_with(' ')) {
        let is_help = item.iter().any(|line| is_help_attribute(line));
        for group in item.chunk_by(|line, next| doc_text(line).is_some() && doc_text(next).is_some()) {
            if !is_help && is_short_doc(group) {
                found.push(offset);
            }
            offset += group.iter().map(|line| line.len()).sum::<usize>();
        }
    }
    found
}

fn is_help_attribute(line: &str) -> bool {
    line.starts_with("#[") && HELP_ATTRIBUTES.iter().any(|name| line.contains(name))
}

fn is_short_doc(lines: &[&str]) -> bool {
    let [line] = lines else { return false };
    doc_text(line).is_some_and(|text| text.split_whitespace().count() < WORDS_MIN)
}

fn doc_text(line: &str) -> Option<&str> {
    line.trim_ascii_start().strip_prefix("///")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_and_the_end_of_a_longer_comment_do_not_count() {
        let help = "/// Lists users.\n#[derive(Args)]\nstruct A {\n    /// Its name.\n    name: u8,\n}\n\n";
        let long = "/// Bytes that the journal\n/// holds.\nconst B: u8 = 0;\n\n";
        let text = format!("{help}{long}/// The volume.\nstruct Volume;\n");
        assert_eq!(short_docs(&text), [help.len() + long.len()]);
    }
}
