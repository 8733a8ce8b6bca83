//! The web console's files, embedded by the build script, and the HTTP responses that serve them.
//!
//! The sources are in `web/`. Files below `assets/` have a hash in their names and are cached for good. Every other
//! unknown path is a view of the console and gets `index.html`, which is never cached. Nothing is compressed at run
//! time. An executable that was built without the console answers with a page that says how to get it.
//!
//! The page names its files relative to the view, so it works below any path prefix that a proxy removes.

use std::borrow::Cow;

/// The console loads its own files and calls its own origin. Nothing else runs, and no other site can frame it.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Each file's path, without a leading slash, and its content.
type Files = [(&'static str, &'static [u8])];

static FILES: &Files = include!(concat!(env!("OUT_DIR"), "/files.rs"));

const HTML: &str = "text/html; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";
/// Content codings and the suffixes of their files, best first.
const CODINGS: [(&str, &str); 2] = [("br", ".br"), ("gzip", ".gz")];

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// Lowercase names, and values.
    pub headers: Vec<(&'static str, &'static str)>,
    /// The content, in the coding that the headers name.
    pub body: Cow<'static, [u8]>,
}

/// False if this executable was built without the console.
pub fn is_embedded() -> bool {
    !FILES.is_empty()
}

/// Answers a GET request for `path`. `accept_encoding` is the request's header of that name, or empty.
pub fn respond(path: &str, accept_encoding: &str) -> Response {
    respond_from(FILES, path, accept_encoding)
}

fn respond_from(files: &Files, path: &str, accept_encoding: &str) -> Response {
    let find = |name: &str| files.iter().find(|(other, _)| *other == name).map(|(_, content)| *content);
    let depth = path.matches('/').count().saturating_sub(1);
    let path = path.trim_start_matches('/');
    let is_asset = path.starts_with("assets/");
    let name = if is_asset || find(path).is_some() { path } else { "index.html" };
    let Some(content) = find(name) else {
        return if is_asset {
            response(404, TEXT, "no-store", b"No such file.\n")
        } else {
            response(501, HTML, "no-store", include_bytes!("missing.html"))
        };
    };
    let caching = if is_asset { "public, max-age=31536000, immutable" } else { "no-cache" };
    let mut response = response(200, media_type(name), caching, content);
    if name == "index.html" && depth > 0 {
        let page = String::from_utf8_lossy(content).replace("=\"./", &format!("=\"{}", "../".repeat(depth)));
        return Response { body: page.into_bytes().into(), ..response };
    }
    response.headers.push(("vary", "accept-encoding"));
    let mut accepted = CODINGS.iter().filter(|(coding, _)| accepts(accept_encoding, coding));
    if let Some((coding, body)) = accepted.find_map(|(coding, end)| Some((*coding, find(&format!("{name}{end}"))?))) {
        response.headers.push(("content-encoding", coding));
        response.body = body.into();
    }
    response
}

fn response(status: u16, media_type: &'static str, caching: &'static str, body: &'static [u8]) -> Response {
    let headers = vec![
        ("content-type", media_type),
        ("cache-control", caching),
        ("content-security-policy", CONTENT_SECURITY_POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "same-origin"),
    ];
    Response { status, headers, body: body.into() }
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => HTML,
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("txt") => TEXT,
        _ => "application/octet-stream",
    }
}

/// True if the header names the coding with a weight above zero (RFC 9110, section 12.5.3).
fn accepts(accept_encoding: &str, coding: &str) -> bool {
    accept_encoding.split(',').any(|item| {
        let (name, weight) = item.split_once(';').unwrap_or((item, "q=1"));
        let weight = weight.split_once('=').and_then(|(_, value)| value.trim().parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case(coding) && weight.is_some_and(|weight| weight > 0.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUILT: &Files = &[
        ("assets/index-1a2b.js", b"script"),
        ("assets/index-1a2b.js.br", b"brotli"),
        ("assets/index-1a2b.js.gz", b"gzip"),
        ("favicon.svg", b"icon"),
        ("index.html", b"page"),
    ];

    fn header(response: &Response, name: &str) -> Option<&'static str> {
        response.headers.iter().find(|(other, _)| *other == name).map(|(_, value)| *value)
    }

    #[test]
    fn every_view_gets_the_page_which_is_not_cached() {
        for path in ["/", "/index.html", "/volumes/7", "/volumes/a.js", "/../../etc/passwd"] {
            let response = respond_from(BUILT, path, "gzip");
            assert_eq!((response.status, &*response.body), (200, &b"page"[..]), "{path}");
            assert_eq!(header(&response, "cache-control"), Some("no-cache"));
            assert_eq!(header(&response, "content-encoding"), None);
        }
        assert_eq!(header(&respond_from(BUILT, "/favicon.svg", ""), "content-type"), Some("image/svg+xml"));
    }

    #[test]
    fn the_page_names_its_files_relative_to_the_view() {
        let files: &Files = &[("index.html", b"src=\"./assets/a.js\"")];
        for (path, up) in [("/", "./"), ("/volumes", "./"), ("/volumes/", "../"), ("/exports/iscsi/db", "../../")] {
            assert_eq!(*respond_from(files, path, "").body, *format!("src=\"{up}assets/a.js\"").as_bytes(), "{path}");
        }
    }

    #[test]
    fn an_asset_is_cached_for_good_and_a_missing_one_is_not() {
        let found = respond_from(BUILT, "/assets/index-1a2b.js", "");
        assert!(header(&found, "cache-control").unwrap().contains("immutable"));
        let missing = respond_from(BUILT, "/assets/index-old.js", "");
        assert_eq!((missing.status, header(&missing, "cache-control")), (404, Some("no-store")));
    }

    #[test]
    fn the_best_accepted_coding_is_sent() {
        for (accepted, coding, body) in [
            ("gzip, deflate, br", Some("br"), "brotli"),
            ("br;q=0, GZIP; q=0.5", Some("gzip"), "gzip"),
            ("gzip;q=0.000", None, "script"),
            ("gzip;;=, x-br", None, "script"),
            ("", None, "script"),
        ] {
            let response = respond_from(BUILT, "/assets/index-1a2b.js", accepted);
            assert_eq!(
                (header(&response, "content-encoding"), &*response.body),
                (coding, body.as_bytes()),
                "{accepted}"
            );
        }
    }

    #[test]
    fn a_build_without_the_console_says_how_to_get_it() {
        let response = respond_from(&[], "/", "gzip");
        assert_eq!(response.status, 501);
        assert!(String::from_utf8_lossy(&response.body).contains("Node.js"));
    }
}
