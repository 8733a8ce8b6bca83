//! Logins at a provider that consists of prepared responses.

use super::*;
use crate::sso::token::tests::{SECRET, samples, sign, with};
use base64::prelude::BASE64_STANDARD;
use serde_json::json;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

const METADATA: &str = "/.well-known/openid-configuration";
const REDIRECT: &str = "https://Cairn.example/login";

struct Mock {
    provider: Provider,
    /// Status, content type and body by path.
    responses: BTreeMap<&'static str, (u16, Option<&'static str>, String)>,
    requests: Rc<RefCell<Vec<Request<Vec<u8>>>>>,
}

impl Mock {
    fn new() -> Self {
        let provider = json!({"id": "1", "client_secret": SECRET, "settings": {
            "issuer": "https://id.example", "client_id": "cairn", "label": "", "groups_claim": "", "name_claim": "",
            "scopes": ["roles openid"], "admin_groups": [], "operator_groups": [], "viewer_groups": [],
        }});
        let metadata = json!({
            "issuer": "https://id.example", "authorization_endpoint": "https://id.example/auth?realm=a",
            "token_endpoint": "https://id.example/token", "userinfo_endpoint": "https://id.example/me",
            "jwks_uri": "https://id.example/keys", "response_types_supported": ["code"],
            "subject_types_supported": ["public"], "id_token_signing_alg_values_supported": ["HS256", "new", 7],
        });
        let info = json!({
            "sub": "ann", "name": "unsigned", "email": "ann@example", "email_verified": true, "groups": ["staff"],
        });
        let bodies = [
            (METADATA, metadata),
            ("/keys", json!({"keys": samples()["keys"]})),
            ("/token", json!({"access_token": "at", "token_type": "Bearer", "id_token": id_token(json!({}))})),
            ("/me", info),
            (GRAPH_GROUPS, json!({"@odata.context": "c", "value": ["id-1", "id-2"]})),
        ];
        let responses = bodies.into_iter().map(|(path, body)| (path, (200, Some(JSON), body.to_string()))).collect();
        Self { provider: serde_json::from_value(provider).unwrap(), responses, requests: Rc::default() }
    }

    fn change(mut self, path: &str, changes: Value) -> Self {
        let body = &mut self.responses.get_mut(path).unwrap().2;
        *body = with(serde_json::from_str(body).unwrap(), changes).to_string();
        self
    }

    fn head(mut self, path: &str, status: u16, content_type: Option<&'static str>) -> Self {
        let response = self.responses.get_mut(path).unwrap();
        response.0 = status;
        response.1 = content_type;
        self
    }

    fn connect(&self) -> Result<Connection> {
        let responses = self.responses.clone();
        let requests = Rc::clone(&self.requests);
        let transport = move |request: Request<Vec<u8>>| {
            let (status, content_type, body) = responses[request.uri().path()].clone();
            requests.borrow_mut().push(request);
            let head = content_type.into_iter().fold(Response::builder(), |head, it| head.header(CONTENT_TYPE, it));
            Ok(head.status(status).body(body.into_bytes()).unwrap())
        };
        Connection::discover_through(Box::new(transport), &self.provider)
    }

    fn log_in(&self) -> Result<Value> {
        self.connect()?.claims(&returned()).map(Value::Object)
    }

    /// Reads the claims `groups` and `name`, from an ID token with these further claims.
    fn with_claims(mut self, changes: Value) -> Self {
        self.provider.settings.groups_claim = "groups".to_owned();
        self.provider.settings.name_claim = "name".to_owned();
        self.change("/token", json!({"id_token": id_token(changes)}))
    }

    #[track_caller]
    fn refuses(&self, expected: &str) {
        let error = self.log_in().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    /// The `Authorization` header and the body of the request for tokens.
    fn token_request(&self) -> (Option<String>, String) {
        self.log_in().unwrap();
        let request = &self.requests.borrow()[2];
        assert_eq!(request.method(), "POST");
        assert_eq!(request.headers()[CONTENT_TYPE], "application/x-www-form-urlencoded");
        let authorization = request.headers().get(AUTHORIZATION).map(|it| it.to_str().unwrap().to_owned());
        (authorization, String::from_utf8(request.body().clone()).unwrap())
    }
}

fn id_token(changes: Value) -> String {
    let claims = json!({
        "iss": "https://id.example", "aud": "cairn", "sub": "ann", "iat": 1, "exp": 1_u64 << 40,
        "nonce": derived("nonce", "tab"), "name": "signed", "email": null,
    });
    sign(&with(claims, changes).to_string())
}

fn returned() -> SsoReturn {
    let code = "c&d".to_owned();
    let state = derived("state", "tab");
    SsoReturn { code, state, secret: "tab".to_owned(), redirect_uri: REDIRECT.to_owned() }
}

#[test]
fn only_a_provider_on_this_host_may_do_without_tls() {
    let passes = |url: &str| check_protected(&url.parse().unwrap()).is_ok();
    assert!(["https://id.example", "http://localhost:81", "http://[::1]/a"].into_iter().all(passes));
    assert!(!["http://id.example", "http://localhost@id.example", "javascript:a()"].into_iter().any(passes));
}

#[test]
fn every_endpoint_must_be_a_protected_url() {
    for name in ["authorization_endpoint", "jwks_uri", "token_endpoint", "userinfo_endpoint"] {
        Mock::new().change(METADATA, json!({name: "http://id.example/plain"})).refuses("must start with https://");
        Mock::new().change(METADATA, json!({name: "/relative"})).refuses("is not a URL");
    }
}

#[test]
fn the_metadata_must_be_complete_and_name_the_same_issuer() {
    Mock::new().change(METADATA, json!({"issuer": "https://id.example/"})).refuses("calls itself");
    for name in ["issuer", "jwks_uri", "authorization_endpoint", "id_token_signing_alg_values_supported"] {
        Mock::new().change(METADATA, json!({ name: null })).refuses("does not describe itself");
    }
    Mock::new().change("/keys", json!({"keys": null})).refuses("does not describe itself");
    Mock::new().change(METADATA, json!({"token_endpoint": null})).refuses("no token endpoint");
    Mock::new().change(METADATA, json!({"id_token_signing_alg_values_supported": ["RS256"]})).refuses("not allowed");

    let mut slash = Mock::new().change(METADATA, json!({"issuer": "https://id.example/"}));
    slash.provider.settings.issuer.push('/');
    assert!(slash.connect().is_ok());
}

#[test]
fn every_response_needs_status_200_and_no_foreign_content_type() {
    for path in [METADATA, "/keys", "/token", "/me"] {
        Mock::new().head(path, 302, Some(JSON)).refuses("HTTP status 302");
        Mock::new().head(path, 200, Some("text/html")).refuses("content type `text/html`");
        for content_type in [None, Some("Application/JSON; charset=utf-8")] {
            Mock::new().head(path, 200, content_type).log_in().unwrap();
        }
    }
    Mock::new().head("/keys", 200, Some("application/jwk-set+json")).log_in().unwrap();
}

#[test]
fn the_authorization_url_has_the_state_the_nonce_and_the_challenge() {
    let url = Mock::new().connect().unwrap().authorization_url("tab", REDIRECT).unwrap();
    let expected = format!(
        "https://id.example/auth?realm=a&response_type=code&client_id=cairn&state={}\
         &code_challenge=BksgvWH8tyDol0B4Pz38cF7zG1yBQN510luqc-EamWc&code_challenge_method=S256\
         &redirect_uri=https%3A%2F%2FCairn.example%2Flogin&scope=openid+email+profile+roles&nonce={}",
        derived("state", "tab"),
        derived("nonce", "tab"),
    );
    assert_eq!(url, expected);
    let connection = Mock::new().change(METADATA, json!({"scopes_supported": ["groups"]})).connect().unwrap();
    assert_eq!(connection.scopes, "openid groups roles");
    assert!(matches!(connection.authorization_url("tab", "/login"), Err(Error::Invalid(_))));
}

#[test]
fn the_client_authenticates_in_the_way_that_the_provider_offers() {
    let form = |client: &str| {
        let verifier = derived("verifier", "tab");
        let redirect = "https%3A%2F%2FCairn.example%2Flogin";
        format!("grant_type=authorization_code&code=c%26d&code_verifier={verifier}{client}&redirect_uri={redirect}")
    };
    let basic = format!("Basic {}", BASE64_STANDARD.encode("cairn:s3%3Acr+t"));
    assert_eq!(Mock::new().token_request(), (Some(basic), form("")));
    let post = Mock::new().change(METADATA, json!({"token_endpoint_auth_methods_supported": ["client_secret_post"]}));
    assert_eq!(post.token_request(), (None, form("&client_id=cairn&client_secret=s3%3Acr+t")));

    let mut public = Mock::new();
    public.provider.client_secret = None;
    public.refuses("this client has none");
    let request = &public.requests.borrow()[2];
    assert_eq!(request.headers().get(AUTHORIZATION), None);
    assert_eq!(request.body(), form("&client_id=cairn").as_bytes());
}

#[test]
fn a_refused_secret_is_sent_without_encoding_and_then_in_the_form() {
    for accepted in [BASE64_STANDARD.encode("cairn:s3:cr t"), "client_secret=s3%3Acr+t".to_owned()] {
        let mut connection = Mock::new().connect().unwrap();
        let provider = connection.transport;
        connection.transport = Box::new(move |request| {
            let sent = request.headers().get(AUTHORIZATION).map_or(&request.body()[..], |value| value.as_bytes());
            if String::from_utf8_lossy(sent).contains(&accepted) {
                return provider(request);
            }
            Ok(Response::builder().status(403).body(Vec::new()).unwrap())
        });
        assert_eq!(connection.redeem(&returned()).unwrap().access_token, "at");
    }
}

#[test]
fn only_a_refusal_of_the_client_is_tried_again() {
    for (status, error, attempts) in [(401, "invalid_client", 3), (400, "invalid_grant", 1), (500, "server_error", 1)] {
        let mock = Mock::new().change("/token", json!({"error": error})).head("/token", status, Some(JSON));
        mock.refuses(error);
        assert_eq!(mock.requests.borrow().len(), 2 + attempts);
    }
}

#[test]
fn a_code_is_not_redeemed_for_another_tab() {
    let mock = Mock::new();
    let stolen = SsoReturn { secret: "other".to_owned(), ..returned() };
    assert!(matches!(mock.connect().unwrap().claims(&stolen), Err(Error::Forbidden(_))));
    assert_eq!(mock.requests.borrow().len(), 2);
    let replayed = SsoReturn { state: derived("state", "other"), ..stolen };
    let error = mock.connect().unwrap().claims(&replayed).unwrap_err();
    assert!(error.to_string().contains("belongs to another login"), "{error}");
}

#[test]
fn a_bad_token_response_is_explained() {
    let refusal = json!({"error": "invalid_grant", "error_description": "used twice"});
    Mock::new().change("/token", refusal).head("/token", 400, Some(JSON)).refuses("invalid_grant: used twice");
    Mock::new().change("/token", json!({"id_token": null})).refuses("sent no ID token");
    Mock::new().change("/token", json!({"id_token": "a.b"})).refuses("ID token is not valid");
    Mock::new().change("/token", json!({"access_token": null})).refuses("did not confirm the login");
    Mock::new().change("/token", json!({"access_token": "a\r\nb: c"})).refuses("did not name the groups");
}

#[test]
fn the_user_info_is_read_only_when_needed_and_never_overrides_the_token() {
    let mock = Mock::new().with_claims(json!({"groups": []}));
    assert_eq!(mock.log_in().unwrap().get("email"), None);
    assert_eq!(mock.requests.take().len(), 3);
    let mock = Mock::new().with_claims(json!({}));
    let claims = mock.log_in().unwrap();
    assert_eq!([&claims["name"], &claims["email"], &claims["groups"][0]], ["signed", "ann@example", "staff"]);
    assert_eq!(mock.requests.borrow()[3].headers()[AUTHORIZATION], "Bearer at");

    Mock::new().change("/me", json!({"sub": "eve"})).refuses("describes another person");
    assert_eq!(Mock::new().change(METADATA, json!({"userinfo_endpoint": null})).log_in().unwrap().get("groups"), None);
}

#[test]
fn the_user_info_may_be_signed() {
    let mut mock = Mock::new().head("/me", 200, Some("application/jwt"));
    mock.refuses("user info is not valid");
    mock.responses.get_mut("/me").unwrap().2 = samples()["user_info"]["good"].as_str().unwrap().to_owned();
    assert_eq!(mock.log_in().unwrap()["groups"][0], "staff");
}

#[test]
fn a_field_that_is_not_used_fails_no_login() {
    let metadata = json!({"response_types_supported": 7, "subject_types_supported": null, "claims_supported": "all"});
    let tokens = json!({"token_type": null, "expires_in": "3599", "scope": ["a"], "refresh_token": 7});
    let mut mock = Mock::new().change(METADATA, metadata).change("/token", tokens);
    mock.responses.get_mut("/keys").unwrap().2 = "{}".to_owned();
    assert_eq!(mock.log_in().unwrap()["sub"], "ann");
}

#[test]
fn the_name_may_come_from_the_user_info_whose_failure_then_fails_no_login() {
    let nameless = || Mock::new().with_claims(json!({"name": null, "groups": ["signed"]}));
    let claims = nameless().log_in().unwrap();
    assert_eq!([&claims["name"], &claims["groups"][0]], ["unsigned", "signed"]);
    assert_eq!(nameless().head("/me", 500, None).log_in().unwrap().get("name"), None);
}

#[test]
fn one_response_does_not_vouch_for_the_address_in_another() {
    let typed = Mock::new().with_claims(json!({"email": "boss@example"}));
    assert_eq!(typed.log_in().unwrap()["email"], "ann@example");
    let vouching = Mock::new().with_claims(json!({"email_verified": true}));
    assert_eq!(vouching.change("/me", json!({"email_verified": false})).log_in().unwrap().get("email"), None);
}

#[test]
fn exact_scopes_leave_out_those_of_other_clients() {
    let mut mock = Mock::new().change(METADATA, json!({"scopes_supported": ["profile", "email", "groups"]}));
    assert_eq!(mock.connect().unwrap().scopes, "openid email groups profile roles");
    mock.provider.settings.exact_scopes = true;
    assert_eq!(mock.connect().unwrap().scopes, "openid roles");
}

#[test]
fn groups_that_do_not_fit_into_a_token_of_entra_id_come_from_the_host_of_the_user_info() {
    let sources = json!({"src1": {"endpoint": "https://other.example/groups"}});
    let mock = Mock::new().with_claims(json!({"_claim_names": {"groups": "src1"}, "_claim_sources": sources}));
    let mock = mock.change(METADATA, json!({"userinfo_endpoint": "https://graph.example/oidc/userinfo"}));
    assert_eq!(mock.log_in().unwrap()["groups"], json!(["id-1", "id-2"]));
    let request = mock.requests.take().remove(3);
    assert_eq!(request.uri().to_string(), "https://graph.example/v1.0/me/getMemberObjects");
    assert_eq!(request.headers()[AUTHORIZATION], "Bearer at");
    mock.head(GRAPH_GROUPS, 403, Some(JSON)).refuses("add the scope User.Read");
}
