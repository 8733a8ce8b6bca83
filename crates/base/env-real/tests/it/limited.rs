//! Which processes have links with a limited host, and that they learn its key.

use crate::support::{CLIENT, Echo, Host, SERVER, identity, run};
use cairn_env_real::trust::{Node, NodeKey, Password, Roster, Trust};
use cairn_env_real::{Identity, ReactorOptions};
use cairn_types::{NodeId, Timestamp};
use cairn_wire::mds::projects::KeyState;
use cairn_wire::pass::HostKey;

// The seeds of the hosts' keys.
const ADMIN: u8 = 1;
const LIMITED: u8 = 2;
const OTHER_LIMITED: u8 = 3;
const INVITED: u8 = 4;
const EXPELLED: u8 = 5;
const STRANGER: u8 = 6;

fn fingerprint(seed: u8) -> String {
    NodeKey::from_seed([seed; 32]).fingerprint().to_owned()
}

fn start(seed: u8, node: NodeId, options: ReactorOptions) -> Host {
    let mut roster = Roster { tls: true, password: Password::Disabled, ..Roster::default() };
    let member = Node { name: String::new(), host: String::new(), joined_ns: 0, expelled_ns: None };
    roster.nodes.insert(fingerprint(ADMIN), member);
    roster.limited.insert(fingerprint(LIMITED), KeyState::Joined);
    roster.limited.insert(fingerprint(OTHER_LIMITED), KeyState::Joined);
    roster.limited.insert(fingerprint(INVITED), KeyState::Invited(Timestamp::from_nanos(u64::MAX)));
    roster.limited.insert(fingerprint(EXPELLED), KeyState::Expelled(Timestamp::from_nanos(1)));
    let trust = Trust::temporary(NodeKey::from_seed([seed; 32]), roster);
    Host::start(Identity { key: trust.cluster_key().clone(), ..identity(node) }, options, Vec::new(), Echo::default())
}

fn forwarder(seed: u8, node: NodeId) -> Host {
    start(seed, node, ReactorOptions { checks_rights: true, ..ReactorOptions::default() })
}

/// The limited key at the other end of the only link.
async fn announced(host: &Host) -> Option<String> {
    let key = |echo: &Echo| Some(HostKey::announced_by(&echo.frames.first()?.1)?.to_string());
    host.until(|echo| (!echo.ups.is_empty()).then(|| key(echo))).await
}

/// Whichever side connects, `honest` never sees the link.
async fn assert_refuses(honest: Host, other: Host) {
    honest.down(honest.connect(other.addr)).await;
    other.down(other.connect(honest.addr)).await;
    assert!(honest.reactor.peek(|echo| echo.ups.is_empty()));
}

#[test]
fn forwarders_learn_the_limited_key_at_either_end() {
    run(async {
        let expected = |seed| (seed != ADMIN).then(|| fingerprint(seed));
        for (from, to) in [(ADMIN, LIMITED), (LIMITED, ADMIN), (LIMITED, OTHER_LIMITED)] {
            let guest = forwarder(from, CLIENT);
            let holder = forwarder(to, CLIENT);
            guest.link(holder.addr).await;
            assert_eq!(announced(&guest).await, expected(to));
            assert_eq!(announced(&holder).await, expected(from));
        }
    });
}

#[test]
fn a_client_that_checks_no_rights_has_no_link_with_a_limited_host() {
    run(async { assert_refuses(start(ADMIN, CLIENT, ReactorOptions::default()), forwarder(LIMITED, CLIENT)).await });
}

#[test]
fn a_forwarder_refuses_keys_that_have_not_joined_and_false_servers() {
    run(async {
        for own in [ADMIN, OTHER_LIMITED] {
            for (seed, node) in [(INVITED, CLIENT), (EXPELLED, CLIENT), (STRANGER, CLIENT), (LIMITED, SERVER)] {
                assert_refuses(forwarder(own, CLIENT), forwarder(seed, node)).await;
            }
        }
    });
}

#[test]
fn an_expelled_host_takes_only_a_members_word_for_it() {
    run(async {
        let expelled = forwarder(EXPELLED, CLIENT);
        for seed in [ADMIN, LIMITED, STRANGER] {
            let server = forwarder(seed, SERVER);
            let reason = expelled.down(expelled.connect(server.addr)).await;
            assert_eq!(reason.contains("this host was expelled"), seed == ADMIN, "{reason}");
        }
    });
}
