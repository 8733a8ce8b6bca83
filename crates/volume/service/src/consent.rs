//! The confirmation of what an operation destroys. Design: `docs/design/management.md#destruction`.

use crate::operation::{Error, Loss, Result};

/// The names of a [`Loss`] beyond these are only counted.
const NAMED_MAX: usize = 20;

/// Whether the caller has confirmed the [`Loss`] of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    Missing,
    Given,
}

impl Consent {
    pub fn given_if(is_confirmed: bool) -> Self {
        if is_confirmed { Self::Given } else { Self::Missing }
    }

    /// Fails with [`Error::Unconfirmed`], unless it is given or there are no `items`.
    pub fn check(self, action: impl Into<String>, items: impl IntoIterator<Item = String>) -> Result<()> {
        let loss = loss(action, items);
        if self == Self::Given || loss.items.is_empty() { Ok(()) } else { Err(Error::Unconfirmed(loss)) }
    }
}

/// A loss that names the first of its `items`, and counts the others.
pub fn loss(action: impl Into<String>, items: impl IntoIterator<Item = String>) -> Loss {
    let mut rest = items.into_iter();
    let mut items: Vec<String> = rest.by_ref().take(NAMED_MAX).collect();
    let others = rest.count();
    items.extend((others > 0).then(|| format!("and {others} more")));
    Loss { action: action.into(), items }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_loss_needs_a_confirmation_and_its_list_is_bounded() {
        let names = || (0..25).map(|number| format!("s{number}"));
        assert!(Consent::Missing.check("this", []).is_ok() && Consent::Given.check("this", names()).is_ok());
        let refusal = Consent::Missing.check("this", names()).unwrap_err().to_string();
        assert!(refusal.starts_with("this destroys s0, s1, ") && refusal.ends_with("s19, and 5 more"), "{refusal}");
    }
}
