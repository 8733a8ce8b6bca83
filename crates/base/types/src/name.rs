//! The names of users, policies, targets and the like: single ASCII words, which are safe in keys, paths and commands.

/// What the names of one kind of thing may look like.
#[derive(Clone, Copy, Debug)]
pub struct NameRule {
    size_max: usize,
    punctuation: &'static str,
    has_any_start: bool,
}

/// True when `text` has only ASCII letters, digits and characters of `punctuation`. It may be empty.
pub fn is_plain(text: &str, punctuation: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

impl NameRule {
    /// 1 to `size_max` ASCII letters, digits and characters of `punctuation`, with a letter or digit first.
    pub const fn new(size_max: usize, punctuation: &'static str) -> Self {
        Self { size_max, punctuation, has_any_start: false }
    }

    /// The same, but punctuation may come first.
    #[must_use]
    pub const fn with_any_start(self) -> Self {
        Self { has_any_start: true, ..self }
    }

    /// True for a name that follows the rule.
    pub fn allows(self, name: &str) -> bool {
        (1..=self.size_max).contains(&name.len())
            && is_plain(name, self.punctuation)
            && (self.has_any_start || name.starts_with(|c: char| c.is_ascii_alphanumeric()))
    }

    /// Refuses a name that does not follow the rule.
    ///
    /// # Errors
    /// The rule in words. `what` is the kind of thing, such as `policy`.
    pub fn check(self, what: &str, name: &str) -> Result<(), String> {
        if self.allows(name) {
            return Ok(());
        }
        let Self { size_max, punctuation, has_any_start } = self;
        let start = if has_any_start { "" } else { ", and starts with a letter or digit" };
        Err(format!("the name of a {what} has 1 to {size_max} ASCII letters, digits and `{punctuation}`{start}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_one_bounded_ascii_word() {
        let rule = NameRule::new(4, "-.");
        assert!(rule.allows("a-1.") && rule.with_any_start().allows("-a"));
        for name in ["", "-a", "..", "a/b", "a b", "a_b", "\u{e4}", "abcde"] {
            assert!(!rule.allows(name), "{name}");
        }
        let said = "the name of a user has 1 to 4 ASCII letters, digits and `-.`";
        assert_eq!(rule.with_any_start().check("user", ""), Err(said.to_owned()));
    }
}
