//! The login phase (RFC 7143, sections 6.3, 11.12 and 11.13).

mod chap;
mod parameters;
#[cfg(test)]
mod tests;

pub use chap::{Account, Algorithm, Chap, Credentials, Secret};
pub use parameters::Parameters;

use crate::limits::{LOGIN_PDUS_MAX, LOGIN_SEGMENT_MAX, NAME_SIZE_MAX, SEGMENT_MAX, TEXT_SIZE_MAX, WINDOW};
use crate::pdu::{CONTINUE, Digests, FINAL, Header, field, opcode, padding};
use crate::text::{self, Pairs};
use chap::Challenge;

// Status-Class and Status-Detail of a Login Response (RFC 7143, section 11.13.5).
const INITIATOR_ERROR: u16 = 0x0200;
const AUTHENTICATION_FAILURE: u16 = 0x0201;
const AUTHORIZATION_FAILURE: u16 = 0x0202;
const NOT_FOUND: u16 = 0x0203;
const UNSUPPORTED_VERSION: u16 = 0x0205;
const MISSING_PARAMETER: u16 = 0x0207;
const SESSION_TYPE_NOT_SUPPORTED: u16 = 0x0209;
const SESSION_DOES_NOT_EXIST: u16 = 0x020a;
const INVALID_DURING_LOGIN: u16 = 0x020b;
const SERVICE_UNAVAILABLE: u16 = 0x0301;
const OUT_OF_RESOURCES: u16 = 0x0302;

// The current stage (CSG) and the next stage (NSG) take two bits each.
const CSG_SHIFT: u8 = 2;
const STAGE_MASK: u8 = 3;
const RESERVED_STAGE: u8 = 2;

const SECURITY: u8 = 0;
const OPERATIONAL: u8 = 1;
const FULL_FEATURE: u8 = 3;
const SESSION_KEYS: [&str; 4] = ["InitiatorName", "InitiatorAlias", "TargetName", "SessionType"];
const SECURITY_KEYS: [&str; 6] = ["AuthMethod", "CHAP_A", "CHAP_N", "CHAP_R", "CHAP_I", "CHAP_C"];

/// Decides who may log in.
pub trait Gate {
    /// Checks that the target exists and admits this initiator. Returns whether it requires CHAP.
    ///
    /// # Errors
    /// The reason that the initiator is given.
    fn admit(&self, initiator: &str, target: &str) -> Result<Chap, LoginError>;

    /// The account of a user, if it is valid for the target. Discovery sessions have no target.
    fn account(&self, target: Option<&str>, user: &str) -> Option<Account>;
}

/// Why a login failed. The initiator gets only the status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    #[error("{0}")]
    Malformed(&'static str),
    #[error("authentication failed: {0}")]
    Authentication(&'static str),
    #[error("{0}")]
    Forbidden(&'static str),
    #[error("the target does not exist or is stopped")]
    NotFound,
    #[error("the protocol version is not supported")]
    Version,
    #[error("the key {0} is missing")]
    Missing(&'static str),
    #[error("the session type is not supported")]
    SessionType,
    #[error("a session has only one connection")]
    NoSession,
    #[error("the first PDU is not a login request")]
    NotLogin,
    #[error("the target is not ready")]
    Unavailable,
    #[error("there are too many sessions")]
    OutOfResources,
}

impl LoginError {
    /// Status class and detail (section 11.13.5).
    pub fn status(self) -> u16 {
        match self {
            Self::Malformed(_) => INITIATOR_ERROR,
            Self::Authentication(_) => AUTHENTICATION_FAILURE,
            Self::Forbidden(_) => AUTHORIZATION_FAILURE,
            Self::NotFound => NOT_FOUND,
            Self::Version => UNSUPPORTED_VERSION,
            Self::Missing(_) => MISSING_PARAMETER,
            Self::SessionType => SESSION_TYPE_NOT_SUPPORTED,
            Self::NoSession => SESSION_DOES_NOT_EXIST,
            Self::NotLogin => INVALID_DURING_LOGIN,
            Self::Unavailable => SERVICE_UNAVAILABLE,
            Self::OutOfResources => OUT_OF_RESOURCES,
        }
    }
}

/// The result of a login.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Established {
    /// The initiator's name in lower case.
    pub initiator: String,
    /// The initiator's session identifier.
    pub isid: [u8; 6],
    /// The target's name in lower case; none for a discovery session.
    pub target: Option<String>,
    /// The CHAP user that was authenticated.
    pub user: Option<String>,
    pub parameters: Parameters,
    /// The next command sequence number.
    pub cmd_sn: u32,
    /// The next status sequence number.
    pub stat_sn: u32,
}

impl Established {
    /// The SCSI name of the initiator port (section 4.2.7.1), which reservations are tied to.
    pub fn initiator_port(&self) -> String {
        format!("{},i,0x{}", self.initiator, text::hex(&self.isid))
    }
}

/// What follows the response to a login request.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// The login needs another request.
    Continue,
    /// The full feature phase.
    Done(Established),
    /// The end of the connection.
    Failed(LoginError),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Authentication {
    AwaitMethod,
    AwaitAlgorithm,
    AwaitResponse,
    Passed,
}

/// A login in progress.
pub struct Login {
    portal_group: u16,
    handle: u16,
    challenge: Challenge,
    session: Established,
    stage: u8,
    authentication: Authentication,
    chap: Chap,
    has_declared: bool,
    pdu_count: u32,
    /// The text of requests with the continue flag.
    text: Vec<u8>,
}

impl Login {
    /// `handle` is the session's TSIH, which must not be zero. `random` must be unpredictable.
    pub fn new(portal_group: u16, handle: u16, random: [u8; 17]) -> Self {
        let [id, bytes @ ..] = random;
        Self {
            portal_group,
            handle,
            challenge: Challenge { id, bytes, algorithm: Algorithm::Sha256 },
            session: Established::default(),
            stage: SECURITY,
            authentication: Authentication::AwaitMethod,
            chap: Chap::Optional,
            has_declared: false,
            pdu_count: 0,
            text: Vec::new(),
        }
    }

    /// The bytes to read after a header. It is zero for a header that [`Login::step`] refuses by itself.
    pub fn body_size(header: &Header) -> usize {
        check_header(header).map_or(0, |()| header.data_size() + padding(header.data_size()))
    }

    /// What is known so far, for messages.
    pub fn session(&self) -> &Established {
        &self.session
    }

    /// Takes a request with its [`Login::body_size`] bytes, and returns the response.
    pub fn step(&mut self, request: &Header, body: &[u8], gate: &dyn Gate) -> (Vec<u8>, Step) {
        if self.pdu_count == 0 {
            self.session.isid = request.array(8);
            self.session.cmd_sn = request.get(field::CMD_SN);
            self.session.stat_sn = request.get(field::EXP_STAT_SN);
            self.stage = (request.0[1] >> CSG_SHIFT & STAGE_MASK).min(OPERATIONAL);
        }
        self.pdu_count += 1;
        let mut reply = Vec::new();
        let outcome = self.answer(request, body, gate, &mut reply);
        let response = Header::new(opcode::LOGIN_RESPONSE, outcome.unwrap_or(0), request.tag())
            .with_bytes(8, &self.session.isid)
            .with(field::STAT_SN, self.session.stat_sn)
            .with(field::EXP_CMD_SN, self.session.cmd_sn)
            .with(field::MAX_CMD_SN, self.session.cmd_sn.wrapping_add(WINDOW - 1));
        self.session.stat_sn = self.session.stat_sn.wrapping_add(1);
        let encode = |header, text: &[u8]| Digests::default().encode(header, text);
        match outcome {
            Err(error) => (encode(response.with_bytes(36, &error.status().to_be_bytes()), &[]), Step::Failed(error)),
            Ok(_) if self.stage == FULL_FEATURE => {
                (encode(response.with_bytes(14, &self.handle.to_be_bytes()), &reply), Step::Done(self.session.clone()))
            }
            Ok(_) => (encode(response, &reply), Step::Continue),
        }
    }

    /// Returns the flags of the response.
    fn answer(
        &mut self,
        request: &Header,
        body: &[u8],
        gate: &dyn Gate,
        reply: &mut Vec<u8>,
    ) -> Result<u8, LoginError> {
        check_header(request)?;
        let stage = request.0[1] >> CSG_SHIFT & STAGE_MASK;
        let next = request.0[1] & STAGE_MASK;
        let is_bad_transit = request.has(FINAL) && (request.has(CONTINUE) || next <= stage || next == RESERVED_STAGE);
        if stage != self.stage || stage == FULL_FEATURE || is_bad_transit {
            return Err(LoginError::Malformed("the login stages are out of order"));
        }
        self.text.extend_from_slice(body.get(..request.data_size()).unwrap_or(body));
        if self.pdu_count > LOGIN_PDUS_MAX || self.text.len() > TEXT_SIZE_MAX {
            return Err(LoginError::Malformed("the login is too long"));
        }
        if request.has(CONTINUE) {
            return Ok(stage << 2);
        }
        let text = std::mem::take(&mut self.text);
        let pairs = Pairs::parse(&text).ok_or(LoginError::Malformed("the login text is malformed"))?;
        if self.session.initiator.is_empty() {
            self.identify(&pairs, gate, reply)?;
        }
        self.authenticate(&pairs, request.has(FINAL), gate, reply)?;
        for (key, value) in pairs.0.iter().filter(|it| !SESSION_KEYS.contains(&it.0) && !SECURITY_KEYS.contains(&it.0))
        {
            self.session.parameters.negotiate(key, value, reply);
        }
        if stage == OPERATIONAL && !std::mem::replace(&mut self.has_declared, true) {
            let size = if self.session.target.is_some() { SEGMENT_MAX } else { LOGIN_SEGMENT_MAX };
            text::put(reply, "MaxRecvDataSegmentLength", size);
        }
        if reply.len() > LOGIN_SEGMENT_MAX {
            return Err(LoginError::Malformed("the login has too many unknown keys"));
        }
        if request.has(FINAL) && self.authentication == Authentication::Passed {
            self.stage = next;
            return Ok(FINAL | stage << 2 | next);
        }
        Ok(stage << 2)
    }

    fn identify(&mut self, pairs: &Pairs<'_>, gate: &dyn Gate, reply: &mut Vec<u8>) -> Result<(), LoginError> {
        let name = |key: &'static str| {
            let name = pairs.get(key).ok_or(LoginError::Missing(key))?.to_ascii_lowercase();
            let is_valid = (1..=NAME_SIZE_MAX).contains(&name.len()) && !name.contains(char::is_control);
            if is_valid { Ok(name) } else { Err(LoginError::Malformed("an iSCSI name is invalid")) }
        };
        self.session.initiator = name("InitiatorName")?;
        match pairs.get("SessionType") {
            Some("Discovery") => {}
            Some("Normal") | None => {
                let target = self.session.target.insert(name("TargetName")?);
                self.chap = gate.admit(&self.session.initiator, target)?;
                text::put(reply, "TargetPortalGroupTag", self.portal_group);
            }
            Some(_) => return Err(LoginError::SessionType),
        }
        Ok(())
    }

    fn authenticate(
        &mut self,
        pairs: &Pairs<'_>,
        wants_transit: bool,
        gate: &dyn Gate,
        reply: &mut Vec<u8>,
    ) -> Result<(), LoginError> {
        use Authentication::*;
        let failed = LoginError::Authentication;
        let methods = pairs.get("AuthMethod").filter(|_| self.stage == SECURITY);
        self.authentication = match (self.authentication, methods) {
            (AwaitMethod, Some(methods)) if self.chap == Chap::Optional && text::offers(methods, "None") => {
                text::put(reply, "AuthMethod", "None");
                Passed
            }
            (AwaitMethod, Some(methods)) if text::offers(methods, "CHAP") => {
                text::put(reply, "AuthMethod", "CHAP");
                AwaitAlgorithm
            }
            (AwaitMethod, None) if self.stage == SECURITY && !wants_transit => AwaitMethod,
            (AwaitMethod, _) if self.chap != Chap::Optional => return Err(failed("the target requires CHAP")),
            (AwaitMethod, Some(_)) => return Err(failed("no offered method is supported")),
            (AwaitMethod, None) | (Passed, _) => Passed,
            (AwaitAlgorithm, _) => {
                self.challenge.algorithm = Algorithm::choose(pairs.get("CHAP_A").unwrap_or_default(), self.chap)?;
                self.challenge.put(reply);
                AwaitResponse
            }
            (AwaitResponse, _) => {
                let account = pairs.get("CHAP_N").and_then(|user| gate.account(self.session.target.as_deref(), user));
                let account = account.ok_or(failed("the CHAP user has no account for this target"))?;
                self.challenge.check(&account, pairs, reply)?;
                self.session.user = Some(account.initiator.user);
                Passed
            }
        };
        Ok(())
    }
}

fn check_header(header: &Header) -> Result<(), LoginError> {
    if header.opcode() != opcode::LOGIN {
        Err(LoginError::NotLogin)
    } else if header.additional_size() > 0 || header.data_size() > LOGIN_SEGMENT_MAX {
        Err(LoginError::Malformed("a login PDU is too large"))
    } else if header.0[3] != 0 {
        Err(LoginError::Version)
    } else if header.array(14) != [0, 0] {
        Err(LoginError::NoSession)
    } else {
        Ok(())
    }
}
