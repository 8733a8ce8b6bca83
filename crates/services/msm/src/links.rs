//! Answers the requests of clusters and of the command line.

use crate::Manager;
use crate::directory::Member;
use crate::manager::Caller;
use cairn_admin::access::Role;
use cairn_admin::{Error, Result};
use cairn_bridge::manager::{Call, Connection, ManagerReply, ManagerRequest, ManagerToken, Question};
use cairn_env::Buf;
use std::time::Duration;

/// A connection that sends nothing for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(15);
const OUTPUT_SIZE_MAX: usize = 15 << 20;

/// `fingerprint` is that of the key which the client has proven.
pub(crate) async fn serve(manager: &Manager, mut connection: Connection, fingerprint: &str) -> Result<()> {
    loop {
        let Ok(received) = tokio::time::timeout(IDLE_MAX, connection.receiver.receive()).await else { return Ok(()) };
        let done = |()| ManagerReply::Done;
        let outcome = match received?.0 {
            ManagerRequest::Register { secret, name, cluster_id } => {
                let group = manager.register(fingerprint, &secret, Member { name, cluster_id });
                group.map(|group| ManagerReply::Registered { group })
            }
            ManagerRequest::Unregister => manager.unregister(fingerprint).map(done),
            ManagerRequest::Witness { reports, is_bridge, round_trip_us } => {
                manager.judge(fingerprint, &reports, is_bridge.then_some(round_trip_us)).map(ManagerReply::Verdicts)
            }
            ManagerRequest::Tunnel if manager.check_member(fingerprint).is_ok() => {
                connection.sender.answer(Ok(ManagerReply::Done)).await?;
                return crate::tunnel::serve(manager, connection, fingerprint).await;
            }
            ManagerRequest::Tunnel => manager.check_member(fingerprint).map(done),
            ManagerRequest::Ask { secret, question } => answer(manager, fingerprint, secret, question).await,
        };
        // Whoever has no right to be here does not keep a connection.
        let is_stranger = matches!(outcome, Err(Error::Forbidden(_)));
        connection.sender.answer(outcome).await?;
        if is_stranger {
            return Ok(());
        }
    }
}

async fn answer(
    manager: &Manager,
    fingerprint: &str,
    secret: Option<String>,
    question: Question,
) -> Result<ManagerReply> {
    let wrong = || Error::Forbidden("the token is wrong, or its user was deleted".to_owned());
    let caller = match secret {
        Some(secret) => Some(manager.caller(&ManagerToken::digest(&secret)).ok_or_else(wrong)?),
        None => manager.check_member(fingerprint).map(|()| None)?,
    };
    let done = |()| ManagerReply::Done;
    match (question, caller) {
        (Question::Overview, _) => Ok(ManagerReply::Overview(manager.overview())),
        (Question::WitnessLog, _) => Ok(ManagerReply::WitnessLog(manager.witness_log())),
        (_, None) => Err(Error::Forbidden("only a user of the manager may do this".to_owned())),
        (Question::Command { cluster, words }, Some(caller)) => command(manager, &cluster, &caller, words).await,
        (_, Some(Caller { role: role @ (Role::Viewer | Role::Operator), .. })) => {
            Err(Error::Forbidden(format!("this needs the role admin; you have the role {role}")))
        }
        (Question::Users, _) => Ok(ManagerReply::Users(manager.users())),
        (Question::CreateUser { name, role }, _) => manager.create_user(name, role).map(ManagerReply::Token),
        (Question::DeleteUser { name }, _) => manager.delete_user(&name).map(done),
        (Question::Forget { cluster }, _) => manager.forget(&cluster).map(done),
    }
}

async fn command(manager: &Manager, cluster: &str, caller: &Caller, words: Vec<String>) -> Result<ManagerReply> {
    let response = crate::tunnel::call(manager, cluster, caller, Call::Command { words }, Buf::zeroed(0)).await;
    let body = axum::body::to_bytes(response.into_body(), OUTPUT_SIZE_MAX).await;
    let body = body.map_err(|error| Error::Refused(format!("the output of the command was not received: {error}")))?;
    serde_json::from_slice(&body).map(ManagerReply::Output).map_err(|_| {
        let problem: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        Error::Refused(problem["detail"].as_str().unwrap_or("the cluster's answer is incomplete").to_owned())
    })
}
