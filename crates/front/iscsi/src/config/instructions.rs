//! The commands with which open-iscsi logs in to a target.

use super::records::Target;
use super::{Configuration, Scope};
use cairn_macros::boxed;
use cairn_service::{Error, Handle};
use cairn_target::{Instructions, Login, Portal, Reachable};
use cairn_types::text::shell_quote;

/// The commands for each account. Only the secret of the generated one is shown, and only with `reveals`.
#[boxed]
pub async fn instructions(handle: &Handle, name: &str, reveals: bool) -> Result<Instructions, Error> {
    let store = handle.store();
    let mut config = Configuration::read(&store, Scope::Target(name)).await?;
    let target = config.target(name)?.clone();
    let mut ports = cairn_target::ports(&store, crate::PROTOCOL).await?;
    ports.iter_mut().for_each(|port| port.portals.retain(|address| target.is_offered_on(address)));
    let mut reachable = Reachable::among(&ports, target.is_loopback_only(), "iscsi", crate::PORT_DEFAULT);
    if reachable.portals.len() > 1 {
        reachable.note.get_or_insert_with(|| "There are several paths. Set up multipath first.".to_owned());
    }
    let login = |name: Option<String>| {
        let own = name.as_ref().filter(|_| reveals && name == target.own_account);
        let secret = own.and_then(|user| config.accounts.get(user)).map(|account| account.secret.0.clone());
        let login = Login { name, secret, ..Login::default() };
        let mutual = login.name.as_ref().and_then(|user| config.accounts.get(user)?.mutual.as_ref());
        Login { commands: commands(&target, &login, mutual.map(|it| it.user.as_str()), &reachable.portals), ..login }
    };
    let users = target.users.iter().flatten().cloned().map(Some).chain(target.users.is_none().then_some(None));
    let logins = users.map(login).collect();
    Ok(Instructions::new(logins, reachable, !target.started))
}

fn commands(target: &Target, login: &Login, mutual_user: Option<&str>, portals: &[Portal]) -> Vec<String> {
    let discover = |Portal { host, port }: &Portal| {
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        format!("iscsiadm -m discovery -t sendtargets -p {}", shell_quote(address))
    };
    let node = format!("iscsiadm -m node -T {}", target.iqn);
    let set = |key: &str, value: &str| format!("{node} -o update -n node.session.auth.{key} -v {}", shell_quote(value));
    let mut commands: Vec<String> = portals.iter().map(discover).collect();
    if let Some(user) = &login.name {
        commands.push(set("authmethod", "CHAP"));
        commands.push(set("username", user));
        commands.push(set("password", login.secret.as_deref().unwrap_or(Login::HIDDEN)));
        if let Some(user) = mutual_user {
            commands.extend([set("username_in", user), set("password_in", "MUTUAL_SECRET")]);
        }
        commands.extend(target.requires_sha256.then(|| set("chap_algs", "SHA256")));
    }
    commands.push(format!("{node} --login"));
    commands
}
