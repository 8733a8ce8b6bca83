//! Operations on CHAP accounts.

use super::records::{Account, Mutual, Secret};
use super::{Configuration, change, exists, invalid, not_found};
use base64::prelude::{BASE64_URL_SAFE, Engine};
use cairn_iscsi_proto::limits::NAME_SIZE_MAX;
use cairn_macros::boxed;
use cairn_service::{Error, Handle};
use cairn_types::NameRule;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use utoipa::ToSchema;

/// RFC 7143, section 9.2.1, asks for at least 96 bits on a connection without encryption.
const SECRET_SIZES: RangeInclusive<usize> = 12..=255;

/// A CHAP account without its secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = IscsiAccount)]
pub struct AccountInfo {
    /// The name that the initiator gives.
    pub user: String,
    /// The name that the target gives in mutual CHAP.
    pub mutual_user: Option<String>,
    /// The names of the targets that accept it.
    pub targets: Vec<String>,
}

/// Changes to an account. Sessions that are logged in go on; new logins need the new secrets.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[schema(as = IscsiAccountChange)]
#[serde(default, deny_unknown_fields)]
pub struct AccountChange {
    /// A new secret for the initiator.
    pub secret: Option<Secret>,
    /// New credentials for mutual CHAP.
    pub mutual: Option<Mutual>,
    /// Removes the credentials for mutual CHAP.
    pub no_mutual: bool,
}

fn check(account: &Account) -> Result<(), Error> {
    let mutual = account.mutual.iter().map(|mutual| (&mutual.user, &mutual.secret));
    for (user, secret) in mutual.chain([(&account.user, &account.secret)]) {
        if !NameRule::new(NAME_SIZE_MAX, ".-_:@+").with_any_start().allows(user) {
            return Err(invalid(format!(
                "{user:?} is not a CHAP user: use 1 to {NAME_SIZE_MAX} of a-z A-Z 0-9 .-_:@+"
            )));
        }
        if !SECRET_SIZES.contains(&secret.0.len()) || secret.0.contains(char::is_control) {
            return Err(invalid(format!("the secret of {user} must have 12 to 255 bytes and no control characters")));
        }
    }
    if account.mutual.as_ref().is_some_and(|mutual| mutual.secret == account.secret) {
        return Err(invalid("the secret for mutual CHAP must differ from the initiator's secret"));
    }
    Ok(())
}

impl Configuration {
    /// Adds an account with a random secret for a new target, and returns its user.
    pub(super) fn generate_account(&mut self, target: &str) -> String {
        let mut names = (1..).map(|number| if number == 1 { target.to_owned() } else { format!("{target}-{number}") });
        let user = names.find(|name| !self.accounts.contains_key(name)).expect("the accounts are finite");
        // Windows takes 16 characters, which hold 96 bits.
        let secret = Secret(BASE64_URL_SAFE.encode(cairn_env_real::random_bytes::<12>()));
        self.accounts.insert(user.clone(), Account { user: user.clone(), secret, mutual: None });
        user
    }

    pub(super) fn account_info(&self, user: &str) -> Result<AccountInfo, Error> {
        let account = self.accounts.get(user).ok_or_else(|| not_found(format!("CHAP account {user:?}")))?;
        let targets = self.targets.values().filter(|target| target.users.iter().flatten().any(|it| it == user));
        Ok(AccountInfo {
            user: account.user.clone(),
            mutual_user: account.mutual.as_ref().map(|mutual| mutual.user.clone()),
            targets: targets.map(|target| target.name.clone()).collect(),
        })
    }
}

/// All accounts, or the one of `user`.
#[boxed]
pub async fn accounts(handle: &Handle, user: Option<&str>) -> Result<Vec<AccountInfo>, Error> {
    let config = Configuration::load(&handle.store()).await?;
    match user {
        Some(user) => Ok(vec![config.account_info(user)?]),
        None => config.accounts.keys().map(|user| config.account_info(user)).collect(),
    }
}

#[boxed]
pub async fn create_account(handle: &Handle, account: &Account) -> Result<AccountInfo, Error> {
    check(account)?;
    change(handle, |config| match config.accounts.insert(account.user.clone(), account.clone()) {
        Some(_) => Err(exists(format!("CHAP account {}", account.user))),
        None => config.account_info(&account.user),
    })
    .await
}

/// Changes the secrets of an account.
#[boxed]
pub async fn set_account(handle: &Handle, user: &str, edit: &AccountChange) -> Result<AccountInfo, Error> {
    if edit.no_mutual && edit.mutual.is_some() {
        return Err(invalid("mutual CHAP cannot be both set and removed"));
    }
    change(handle, |config| {
        if let Some(account) = config.accounts.get_mut(user) {
            account.secret = edit.secret.clone().unwrap_or_else(|| account.secret.clone());
            account.mutual = edit.mutual.clone().or(account.mutual.take()).filter(|_| !edit.no_mutual);
            check(account)?;
        }
        config.account_info(user)
    })
    .await
}

/// Deletes an account. One that targets accept needs `force`, which ends its sessions; the targets still require CHAP.
#[boxed]
pub async fn delete_account(handle: &Handle, user: &str, force: bool) -> Result<(), Error> {
    change(handle, |config| {
        let targets = config.account_info(user)?.targets.join(", ");
        if !targets.is_empty() && !force {
            return Err(Error::in_use(format!(
                "account {user} is used by {targets}; remove it there, or force the deletion"
            )));
        }
        config.accounts.remove(user);
        config.targets.values_mut().for_each(|target| _ = target.own_account.take_if(|own| own == user));
        config.targets.values_mut().flat_map(|it| &mut it.users).for_each(|users| users.retain(|it| it != user));
        Ok(())
    })
    .await
}
