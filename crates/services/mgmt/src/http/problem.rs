//! Errors as `application/problem+json` (RFC 9457), each with a stable code.

use super::consent::CONFIRM;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use cairn_admin::Code;
use cairn_client::OpenError;
use cairn_service::duty::{Cause, Failure};
use cairn_types::ClientId;
use cairn_wire::mds::MdsError;
use serde::Serialize;
use utoipa::ToSchema;

/// The result of a handler.
pub type ApiResult<T> = Result<T, Problem>;

/// An error.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Problem {
    /// Always `about:blank`; programs read `code`.
    #[serde(rename = "type")]
    kind: &'static str,
    /// The name of the HTTP status.
    title: &'static str,
    /// The HTTP status.
    status: u16,
    /// A stable name for the kind of error, such as `not_found`.
    code: &'static str,
    /// What is wrong, for people.
    pub(crate) detail: String,
    /// The query parameter whose absence is the reason for the refusal, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    needs: Option<&'static str>,
    /// With the code `unconfirmed`, what the request would destroy.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    #[schema(required = false, value_type = Vec<String>)]
    destroys: Box<[String]>,
    #[serde(skip)]
    retry_after_seconds: Option<u32>,
    #[serde(skip)]
    is_partial: bool,
}

/// Marks an error response to a request that may have changed something nevertheless.
#[derive(Clone, Copy)]
pub(crate) struct Partial;

/// The detail of an error response, for its audit event.
#[derive(Clone)]
pub(crate) struct Reason(pub String);

impl Problem {
    /// A problem with any status and code.
    pub fn new(status: StatusCode, code: &'static str, detail: impl Into<String>) -> Self {
        let title = status.canonical_reason().unwrap_or_default();
        let detail = detail.into();
        Self {
            kind: "about:blank",
            title,
            status: status.as_u16(),
            code,
            detail,
            needs: None,
            destroys: Box::default(),
            retry_after_seconds: None,
            is_partial: false,
        }
    }

    /// A problem with a code that commands have too, and its usual status.
    pub fn coded(code: Code, detail: impl Into<String>) -> Self {
        use Code::*;
        let status = match code {
            Invalid => StatusCode::BAD_REQUEST,
            Unauthenticated => StatusCode::UNAUTHORIZED,
            Forbidden => StatusCode::FORBIDDEN,
            NotFound => StatusCode::NOT_FOUND,
            Exists | InUse | NoGateway | NoSpace | Refused | Unconfirmed | Conflict => StatusCode::CONFLICT,
            Changed => StatusCode::PRECONDITION_FAILED,
            Internal => StatusCode::INTERNAL_SERVER_ERROR,
            Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { retry_after_seconds: (code == Unavailable).then_some(1), ..Self::new(status, code.name(), detail) }
    }

    /// An error with its own code and text.
    pub fn of<'a, E: ToString>(error: &'a E) -> Self
    where
        Code: From<&'a E>,
    {
        Self::coded(error.into(), error.to_string())
    }

    /// 400: the request is malformed.
    pub fn invalid(detail: impl Into<String>) -> Self {
        Self::coded(Code::Invalid, detail)
    }

    /// 401: the credentials are missing or wrong.
    pub fn unauthenticated(detail: impl Into<String>) -> Self {
        Self::coded(Code::Unauthenticated, detail)
    }

    /// 403: the caller may not do this.
    pub fn forbidden(detail: impl Into<String>) -> Self {
        Self::coded(Code::Forbidden, detail)
    }

    /// 404: the subject does not exist.
    pub fn not_found(detail: impl Into<String>) -> Self {
        Self::coded(Code::NotFound, detail)
    }

    /// 409: the name is taken.
    pub fn exists(detail: impl Into<String>) -> Self {
        Self::coded(Code::Exists, detail)
    }

    /// 409: the present state forbids it.
    pub fn refused(detail: impl Into<String>) -> Self {
        Self::coded(Code::Refused, detail)
    }

    /// 412: the subject is no longer as the caller saw it.
    pub fn changed(detail: impl Into<String>) -> Self {
        Self::coded(Code::Changed, detail)
    }

    /// 500: a fault of the server.
    pub fn internal(detail: impl Into<String>) -> Self {
        Self::coded(Code::Internal, detail)
    }

    /// 503: try again. A change may or may not have taken effect.
    pub fn unavailable(detail: impl Into<String>) -> Self {
        Self::coded(Code::Unavailable, detail)
    }

    /// Names the query parameter that the request lacks.
    #[must_use]
    pub fn needing(self, parameter: &'static str) -> Self {
        Self { needs: Some(parameter), ..self }
    }

    /// Adds a `Retry-After` header.
    #[must_use]
    pub fn retry_after(self, seconds: u32) -> Self {
        Self { retry_after_seconds: Some(seconds), ..self }
    }

    /// Says that a part of the change has taken effect, so that it is audited.
    #[must_use]
    pub fn partial(self) -> Self {
        Self { is_partial: true, ..self }
    }

    /// The holder is named only by its id: its description may name volumes that the caller must not see.
    fn in_use(holder: ClientId) -> Self {
        Self::coded(Code::InUse, format!("the volume is in use by {holder}"))
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.detail)
    }
}

impl Failure for Problem {
    fn cause(&self) -> Cause {
        match self.code {
            "unavailable" => Cause::Outage,
            "conflict" => Cause::Expected,
            _ => Cause::Fault,
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        if status == StatusCode::INTERNAL_SERVER_ERROR {
            tracing::error!("a request failed: {}", self.detail);
        }
        let mut response = (status, axum::Json(&self)).into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(seconds) = self.retry_after_seconds {
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
        response.extensions_mut().insert(Reason(self.detail));
        if self.is_partial {
            response.extensions_mut().insert(Partial);
        }
        response
    }
}

impl From<MdsError> for Problem {
    fn from(error: MdsError) -> Self {
        match error {
            MdsError::Invalid(detail) => Self::invalid(detail),
            MdsError::Refused(detail) => Self::refused(detail),
            MdsError::Held { holder, .. } => Self::in_use(holder),
            _ => Self::of(&error),
        }
    }
}

impl From<cairn_export::Error> for Problem {
    fn from(error: cairn_export::Error) -> Self {
        use cairn_export::Error::*;
        match error {
            Mds(error) | Open(OpenError::Mds(error)) => error.into(),
            Open(OpenError::Held { holder, .. }) => Self::in_use(holder),
            _ => Self::of(&error),
        }
    }
}

impl From<cairn_service::Error> for Problem {
    fn from(error: cairn_service::Error) -> Self {
        match error {
            cairn_service::Error::Cluster(error) => error.into(),
            _ => Self::of(&error),
        }
    }
}

impl From<cairn_admin::Error> for Problem {
    fn from(error: cairn_admin::Error) -> Self {
        use cairn_admin::Error::*;
        match error {
            Service(error) => error.into(),
            InUse { holder, .. } => Self::in_use(holder),
            Partial(error) => Self::from(*error).partial(),
            Unconfirmed(loss) => {
                let problem = Self::coded(Code::Unconfirmed, format!("{loss}; confirm with ?{CONFIRM}=true"));
                Self { destroys: loss.items.into(), ..problem.needing(CONFIRM) }
            }
            _ => Self::of(&error),
        }
    }
}
