//! Logins, request by request.

use super::*;
use crate::pdu::{HEADER_SIZE, IMMEDIATE};

const TO_OPERATIONAL: u8 = FINAL | OPERATIONAL;
const TO_FULL_FEATURE: u8 = FINAL | OPERATIONAL << 2 | FULL_FEATURE;
const CHALLENGE: [u8; 16] = [7; 16];

struct Targets;

impl Gate for Targets {
    fn admit(&self, _: &str, target: &str) -> Result<Chap, LoginError> {
        match target {
            "iqn.open" => Ok(Chap::Optional),
            "iqn.chap" => Ok(Chap::Required),
            "iqn.sha" => Ok(Chap::RequiredWithSha256),
            _ => Err(LoginError::NotFound),
        }
    }

    fn account(&self, _: Option<&str>, user: &str) -> Option<Account> {
        let of = |user: &str| Credentials { user: user.into(), secret: Secret(format!("secret of {user}").into()) };
        matches!(user, "one" | "both")
            .then(|| Account { initiator: of(user), target: (user == "both").then(|| of("t")) })
    }
}

fn login() -> Login {
    Login::new(3, 9, [7; 17])
}

/// Keys are separated by spaces, in the request and in the returned response.
fn send(login: &mut Login, flags: u8, keys: &str) -> (Header, String, Step) {
    let header = Header::new(IMMEDIATE | opcode::LOGIN, flags, 1).with(4, keys.len() as u32);
    let (bytes, step) = login.step(&header, keys.replace(' ', "\0").as_bytes(), &Targets);
    let text = String::from_utf8(bytes[HEADER_SIZE..].to_vec()).unwrap().replace('\0', " ");
    (Header(*bytes.first_chunk().unwrap()), text.trim_end().to_owned(), step)
}

fn status(response: &Header) -> u16 {
    u16::from_be_bytes(response.array(36))
}

/// The response to the last security request.
fn chap(user: &str, secret: &str, more: &str) -> (Header, String, Step) {
    let mut login = login();
    let (response, text, _) =
        send(&mut login, TO_OPERATIONAL, "InitiatorName=iqn.i TargetName=iqn.chap AuthMethod=None,CHAP");
    assert!(!response.has(FINAL) && text.ends_with("AuthMethod=CHAP"), "{text}");
    assert_eq!(send(&mut login, 0, "CHAP_A=8,5").1, format!("CHAP_A=5 CHAP_I=7 CHAP_C=0x{}", text::hex(&CHALLENGE)));
    let proof = text::hex(&Algorithm::Md5.response(7, secret.as_bytes(), &CHALLENGE));
    send(&mut login, TO_OPERATIONAL, &format!("CHAP_N={user} CHAP_R=0x{proof} {more}"))
}

#[test]
fn parameters_are_negotiated_and_text_may_span_requests() {
    let mut login = login();
    assert_eq!(send(&mut login, CONTINUE | OPERATIONAL << 2, "InitiatorName=IQN.I Target").2, Step::Continue);
    let (response, text, step) = send(
        &mut login,
        TO_FULL_FEATURE,
        "Name=iqn.open HeaderDigest=CRC32C,None DataDigest=X InitialR2T=No FirstBurstLength=16776192 MaxBurstLength=1 \
         MaxRecvDataSegmentLength=0x1000 ErrorRecoveryLevel=2 MaxConnections=8 X-private=1",
    );
    assert_eq!(
        text,
        "TargetPortalGroupTag=3 HeaderDigest=CRC32C DataDigest=Reject InitialR2T=No FirstBurstLength=262144 \
         MaxBurstLength=Reject ErrorRecoveryLevel=0 MaxConnections=1 X-private=NotUnderstood \
         MaxRecvDataSegmentLength=262144"
    );
    assert_eq!((response.0[1], response.array(14), response.get(field::STAT_SN)), (TO_FULL_FEATURE, [0, 9], 1));
    let Step::Done(session) = step else { panic!("{step:?}") };
    assert_eq!(session.initiator_port(), "iqn.i,i,0x000000000000");
    assert_eq!((session.parameters.send_segment, session.parameters.max_burst), (4096, 256 << 10));
}

#[test]
fn chap_needs_the_secret_and_answers_a_challenge_only_then() {
    assert_eq!(text::hex(&Algorithm::Md5.response(b'a', b"b", b"c")), "900150983cd24fb0d6963f7d28e17f72");
    assert_eq!(chap("one", "secret of one", "").0.0[1], TO_OPERATIONAL);
    let proof = text::hex(&Algorithm::Md5.response(2, b"secret of t", &[0xab]));
    assert_eq!(chap("both", "secret of both", "CHAP_I=2 CHAP_C=0xab").1, format!("CHAP_N=t CHAP_R=0x{proof}"));
    let reflected = format!("CHAP_I=7 CHAP_C=0x{}", text::hex(&CHALLENGE));
    for (user, secret, more) in [
        ("one", "wrong", ""),
        ("nobody", "secret of nobody", ""),
        ("both", "wrong", "CHAP_I=2 CHAP_C=0xab"),
        ("one", "secret of one", "CHAP_I=2 CHAP_C=0xab"),
        ("both", "secret of both", "CHAP_I=2"),
        ("both", "secret of both", &reflected),
    ] {
        let (response, text, _) = chap(user, secret, more);
        assert_eq!((status(&response), text.as_str()), (0x0201, ""), "{user} {secret} {more}");
    }
}

#[test]
fn sha256_is_preferred_and_can_be_required() {
    let abc = text::hex(&Algorithm::Sha256.response(b'a', b"b", b"c"));
    assert_eq!(abc, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    for (target, offered, used, expected) in [
        ("chap", "5,7", Algorithm::Sha256, 0),
        ("chap", "5,7", Algorithm::Md5, 0x0201),
        ("sha", "7", Algorithm::Sha256, 0),
        ("sha", "5", Algorithm::Md5, 0x0201),
    ] {
        let mut login = login();
        send(&mut login, 0, &format!("InitiatorName=iqn.i TargetName=iqn.{target} AuthMethod=CHAP"));
        let (mut response, _, step) = send(&mut login, 0, &format!("CHAP_A={offered}"));
        if step == Step::Continue {
            let proof = text::hex(&used.response(7, b"secret of one", &CHALLENGE));
            response = send(&mut login, TO_OPERATIONAL, &format!("CHAP_N=one CHAP_R=0x{proof}")).0;
        }
        assert_eq!(status(&response), expected, "{target} {offered} {used:?}");
    }
}

#[test]
fn chap_cannot_be_skipped() {
    let names = "InitiatorName=iqn.i TargetName=iqn.chap";
    for (flags, keys) in [(TO_FULL_FEATURE, "AuthMethod=CHAP"), (FINAL | FULL_FEATURE, ""), (0, "AuthMethod=None")] {
        assert_eq!(status(&send(&mut login(), flags, &format!("{names} {keys}")).0), 0x0201);
    }
    for (flags, expected) in [(TO_FULL_FEATURE, 0x0200), (FINAL | FULL_FEATURE, 0x0201)] {
        let mut login = login();
        send(&mut login, TO_OPERATIONAL, &format!("{names} AuthMethod=CHAP"));
        assert_eq!(status(&send(&mut login, flags, "AuthMethod=None").0), expected);
    }
    let mut login = login();
    send(&mut login, TO_OPERATIONAL, "InitiatorName=iqn.i SessionType=Discovery AuthMethod=None");
    let (.., step) = send(&mut login, TO_FULL_FEATURE, "SessionType=Normal TargetName=iqn.chap");
    assert!(matches!(step, Step::Done(Established { target: None, .. })), "{step:?}");
}

#[test]
fn bad_logins_get_the_status_of_the_standard() {
    for (flags, keys, expected) in [
        (TO_FULL_FEATURE, "TargetName=iqn.open", 0x0207),
        (TO_FULL_FEATURE, "InitiatorName=iqn.i", 0x0207),
        (TO_FULL_FEATURE, "InitiatorName=iqn.i TargetName=iqn.other", 0x0203),
        (TO_FULL_FEATURE, "InitiatorName=iqn.i SessionType=Other", 0x0209),
        (TO_FULL_FEATURE, "InitiatorName=iqn.\n TargetName=iqn.open", 0x0200),
        (TO_FULL_FEATURE, "garbage", 0x0200),
        (FINAL | 2, "InitiatorName=iqn.i TargetName=iqn.open", 0x0200),
        (FULL_FEATURE << 2, "InitiatorName=iqn.i TargetName=iqn.open", 0x0200),
    ] {
        assert_eq!(status(&send(&mut login(), flags, keys).0), expected, "{keys}");
    }
    let oversized = Header::new(opcode::LOGIN, 0, 1).with(4, 0xff_ffff);
    assert_eq!(Login::body_size(&oversized), 0);
    assert!(matches!(login().step(&oversized, &[], &Targets).1, Step::Failed(LoginError::Malformed(_))));
    let mut endless = login();
    let count = (1..100).find(|_| send(&mut endless, CONTINUE, "").2 != Step::Continue);
    assert_eq!(count, Some(LOGIN_PDUS_MAX + 1));
}
