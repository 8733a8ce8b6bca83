//! The one rule for the key of new data: a customer's data has one of the customer's keys, and nobody else's has.
//! Design: `docs/design/projects.md#keys`.

use super::encryption::KeyId;

/// A project, as far as the rule needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The name of the project.
    pub name: String,
    /// The keys that it lists, the default first.
    pub keys: Vec<KeyId>,
    /// False for a project with its own settings, which may store plain data too.
    pub has_plan: bool,
}

impl Owner {
    /// The key of its new data unless another is chosen. With none, it may store plain data.
    pub fn default_key(&self) -> Option<KeyId> {
        self.keys.first().copied().filter(|_| self.has_plan)
    }
}

/// Admits new data of `owner` with `key`, or says why not. `customer` is a project with a plan that lists the key,
/// unless that is the key of the root directory.
///
/// # Errors
/// A clause that names the project.
pub fn check(owner: Option<&Owner>, key: Option<KeyId>, customer: Option<&str>) -> Result<(), String> {
    match (owner, customer) {
        (Some(owner), _) if key.is_some_and(|key| owner.keys.contains(&key)) => Ok(()),
        (Some(owner), _) if owner.default_key().is_some() => {
            Err(format!("all data of project `{}` is encrypted with one of its keys", owner.name))
        }
        (_, Some(customer)) => Err(format!("this key encrypts only the data of project `{customer}`")),
        (_, None) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_customer_has_its_keys_and_nobody_else_has_them() {
        let [first, second, other] = [1, 2, 3].map(|byte| KeyId([byte; 8]));
        let acme = Owner { name: "acme".into(), keys: vec![first, second], has_plan: true };
        let free = Owner { name: "free".into(), keys: vec![second], has_plan: false };
        let keys = [None, Some(first), Some(second), Some(other)];
        let customer = |key: Option<KeyId>| key.filter(|key| acme.keys.contains(key)).map(|_| "acme");
        let admitted = |owner| keys.map(|key| check(owner, key, customer(key)).is_ok());
        assert_eq!(admitted(Some(&acme)), [false, true, true, false]);
        assert_eq!(admitted(Some(&free)), [true, false, true, true]);
        assert_eq!(admitted(None), [true, false, false, true]);
        assert_eq!([&acme, &free].map(Owner::default_key), [Some(first), None]);
    }
}
