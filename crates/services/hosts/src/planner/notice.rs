//! Waits until it is clear whether a chunk server that is to be moved, replaced or removed still serves.

use crate::{Result, Say, refuse};
use cairn_admin::cluster::accepts;
use cairn_admin::servers;
use cairn_client::LocalClient;
use cairn_wire::mds::{CsInfo, CsState};
use std::time::Duration;

const BETWEEN_LOOKS: Duration = Duration::from_secs(1);
/// How long the metadata servers may take to notice that a chunk server died: it is silent after 4 s.
const NOTICED_WITHIN: Duration = Duration::from_secs(10);
/// How long a silent server may take to start again before its replicas are declared lost.
const RETURNS_WITHIN: Duration = Duration::from_secs(30);

/// Returns what the cluster knows of the server then. One that is unreachable may only be restarting. One that only
/// this machine does not reach goes on serving.
pub async fn until_noticed(client: &LocalClient, mut info: CsInfo, say: Say<'_>) -> Result<CsInfo> {
    let begun = tokio::time::Instant::now();
    let cs = info.cs;
    let mut watch = ReturnWatch::default();
    loop {
        match watch.look(info.state, accepts(info.addr).await, begun.elapsed()) {
            ReturnNews::Clear => return Ok(info),
            ReturnNews::Unheard => {
                return refuse(format!(
                    "{cs} is running, but cannot reach the metadata servers: stop it if you want to declare it lost, \
                     and try again"
                ));
            }
            ReturnNews::Silent => {
                let seconds = RETURNS_WITHIN.as_secs();
                say(&format!("{cs} is unreachable: waiting up to {seconds} s in case it is restarting"));
            }
            ReturnNews::Same => {}
        }
        tokio::time::sleep(BETWEEN_LOOKS).await;
        info = servers::find(client, cs).await?;
    }
}

/// Returns what the cluster knows of the server once it answers or is listed as down. `None` if neither happens.
pub(crate) async fn confirm_state(client: &LocalClient, mut info: CsInfo) -> Result<Option<CsInfo>> {
    let begun = tokio::time::Instant::now();
    while info.state.serves() && !accepts(info.addr).await {
        if begun.elapsed() >= NOTICED_WITHIN {
            return Ok(None);
        }
        tokio::time::sleep(BETWEEN_LOOKS).await;
        info = servers::find(client, info.cs).await?;
    }
    Ok(Some(info))
}

/// What a look at a server that may be starting again means.
#[derive(PartialEq, Eq, Debug)]
enum ReturnNews {
    /// It serves, or it is given up.
    Clear,
    /// It does not answer, which is news.
    Silent,
    Same,
    /// It accepts connections, and the metadata servers do not hear it.
    Unheard,
}

/// What the looks so far have shown of a server that may be starting again.
#[derive(Default)]
struct ReturnWatch {
    is_told: bool,
}

impl ReturnWatch {
    /// `accepts`: this machine can connect to it. `waited`: since the first look.
    fn look(&mut self, state: CsState, accepts: bool, waited: Duration) -> ReturnNews {
        let patience = match state {
            CsState::Inactive => RETURNS_WITHIN,
            _ if state.serves() && !accepts => NOTICED_WITHIN,
            _ => return ReturnNews::Clear,
        };
        if waited >= patience {
            return if accepts { ReturnNews::Unheard } else { ReturnNews::Clear };
        }
        if std::mem::replace(&mut self.is_told, true) { ReturnNews::Same } else { ReturnNews::Silent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_server_has_half_a_minute_to_return_whether_or_not_its_silence_was_noticed_before() {
        let at_once = Duration::ZERO;
        let noticed = NOTICED_WITHIN;
        let late = RETURNS_WITHIN;
        let cases = [
            (CsState::Active, true, at_once, ReturnNews::Clear),
            (CsState::Draining, true, at_once, ReturnNews::Clear),
            // It has just died, or only this machine does not reach it.
            (CsState::Active, false, at_once, ReturnNews::Silent),
            (CsState::Active, false, noticed, ReturnNews::Clear),
            (CsState::Inactive, false, at_once, ReturnNews::Silent),
            (CsState::Inactive, false, noticed, ReturnNews::Silent),
            (CsState::Inactive, false, late, ReturnNews::Clear),
            (CsState::Inactive, true, noticed, ReturnNews::Silent),
            (CsState::Inactive, true, late, ReturnNews::Unheard),
            (CsState::Offline, false, at_once, ReturnNews::Clear),
            (CsState::Failed, true, at_once, ReturnNews::Clear),
            (CsState::Dropped, false, at_once, ReturnNews::Clear),
        ];
        for (state, accepts, waited, news) in cases {
            let found = ReturnWatch::default().look(state, accepts, waited);
            assert_eq!(found, news, "{state:?}, accepts: {accepts}, after {waited:?}");
        }
        let mut watch = ReturnWatch::default();
        assert_eq!(watch.look(CsState::Active, false, at_once), ReturnNews::Silent);
        assert_eq!(watch.look(CsState::Inactive, false, noticed), ReturnNews::Same, "it is told once");
        assert_eq!(watch.look(CsState::Active, true, noticed), ReturnNews::Clear, "it is back");
    }
}
