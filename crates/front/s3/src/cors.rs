//! Cross-origin resource sharing: the headers that a bucket's rules give to a request.

use crate::call::{header, set};
use crate::error::{Failure, Result};
use cairn_objects::policy::matches;
use hyper::{HeaderMap, Method, StatusCode};
use s3s::dto::CORSRule;

const RULES_MAX: usize = 100;

pub fn validate(rules: &[CORSRule]) -> Result {
    if rules.is_empty() || rules.len() > RULES_MAX {
        return Err(fail!(MalformedXML, "a CORS configuration has 1 to {RULES_MAX} rules"));
    }
    for rule in rules {
        if let Some(method) =
            rule.allowed_methods.iter().find(|it| !["GET", "PUT", "POST", "DELETE", "HEAD"].contains(&it.as_str()))
        {
            return Err(fail!(InvalidRequest, "the method {method} is not supported in CORS rules"));
        }
        if rule
            .allowed_origins
            .iter()
            .chain(rule.allowed_headers.iter().flatten())
            .any(|it| it.matches('*').count() > 1)
        {
            return Err(fail!(InvalidRequest, "an allowed origin or header has at most one wildcard"));
        }
    }
    Ok(())
}

/// The headers for the response. A preflight request that no rule allows is an error.
pub fn headers(rules: &[CORSRule], method: &Method, request: &HeaderMap) -> Result<HeaderMap> {
    let is_preflight = method == Method::OPTIONS;
    let mut reply = HeaderMap::new();
    let method = header(request, "access-control-request-method").or((!is_preflight).then_some(method.as_str()));
    let (Some(origin), Some(method)) = (header(request, "origin"), method) else {
        let error = fail!(InvalidRequest, "a preflight request needs Origin and Access-Control-Request-Method");
        return if is_preflight { Err(error) } else { Ok(reply) };
    };
    let wanted = header(request, "access-control-request-headers").unwrap_or_default().to_ascii_lowercase();
    let allows = |rule: &&CORSRule| {
        let allows_header =
            |name: &str| rule.allowed_headers.iter().flatten().any(|it| matches(&it.to_ascii_lowercase(), name));
        rule.allowed_origins.iter().any(|pattern| matches(pattern, origin))
            && rule.allowed_methods.iter().any(|it| it == method)
            && wanted.split(',').map(str::trim).filter(|name| !name.is_empty()).all(allows_header)
    };
    let Some(rule) = rules.iter().find(allows) else {
        let error = Failure::custom(StatusCode::FORBIDDEN, "AccessForbidden", "no CORS rule allows this request");
        return if is_preflight { Err(error) } else { Ok(reply) };
    };
    let is_public = rule.allowed_origins.iter().any(|pattern| pattern == "*");
    let optional = [
        ("access-control-allow-credentials", (!is_public).then(|| "true".to_owned())),
        ("access-control-allow-headers", Some(wanted.clone()).filter(|it| !it.is_empty())),
        ("access-control-expose-headers", rule.expose_headers.as_ref().map(|names| names.join(", "))),
        ("access-control-max-age", rule.max_age_seconds.map(|seconds| seconds.to_string())),
    ];
    for (name, value) in optional {
        value.into_iter().for_each(|value| set(&mut reply, name, value));
    }
    set(&mut reply, "access-control-allow-origin", if is_public { "*" } else { origin });
    set(&mut reply, "access-control-allow-methods", rule.allowed_methods.join(", "));
    set(&mut reply, "vary", "Origin, Access-Control-Request-Headers, Access-Control-Request-Method");
    Ok(reply)
}
