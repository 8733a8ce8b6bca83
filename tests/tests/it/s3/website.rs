//! A bucket as a website, configured through Amazon's calls, the command line and the REST API.

use super::*;
use cairn_tests::api::Api;
use serde_json::json;

const PAGES: [&str; 4] = ["index.html", "blog/index.html", "404.html", "closed/page"];
const SITE: &str = "<WebsiteConfiguration><IndexDocument><Suffix>index.html</Suffix></IndexDocument>\
    <ErrorDocument><Key>404.html</Key></ErrorDocument><RoutingRules><RoutingRule>\
    <Condition><KeyPrefixEquals>news/</KeyPrefixEquals></Condition>\
    <Redirect><ReplaceKeyPrefixWith>blog/</ReplaceKeyPrefixWith></Redirect>\
    </RoutingRule></RoutingRules></WebsiteConfiguration>";

/// An anonymous client of one host name that follows no redirect.
struct Visitor {
    gateway: S3,
    host: &'static str,
}

impl Visitor {
    fn new(s3: &S3, host: &'static str) -> Self {
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).max_redirects(0);
        let agent = config.timeout_global(Some(HANGS)).build().new_agent();
        Self { gateway: S3 { agent, ..s3.anonymous() }, host }
    }

    fn send(&self, method: &str, target: &str, headers: &[(&str, &str)]) -> Reply {
        self.gateway.send(method, target, &[headers, &[("host", self.host)]].concat(), "")
    }

    /// The status, and the target of a redirect or else the page.
    fn sees(&self, target: &str) -> String {
        let reply = self.send("GET", target, &[]);
        format!("{} {}{}", reply.status, reply.header("location"), reply.text())
    }

    #[track_caller]
    fn fails(&self, target: &str, status: u16, code: &str) {
        let seen = self.sees(target);
        assert!(seen.starts_with(&format!("{status} <!DOCTYPE")) && seen.contains(&format!("Code: {code}<")), "{seen}");
    }
}

fn done(cluster: &Cluster, line: &str) -> Value {
    cluster.json(&Vec::from_iter(line.split(' '))).expect(line)
}

/// `reader` is another gateway than `writer`, with the domain `s3.test`.
pub fn is_served(cluster: &Cluster, writer: &S3, reader: &S3) {
    let visitor = Visitor::new(reader, "site.web.test");
    done(cluster, "s3 set --add-website-host *.web.test");
    visitor.fails("/", 404, "NoSuchBucket");
    writer.put("/site", "").ok();
    for key in PAGES {
        writer.send("PUT", &format!("/site/{key}"), &[("content-type", "text/html")], key).ok();
    }
    visitor.fails("/", 404, "NoSuchWebsiteConfiguration");
    writer.put("/site?website", SITE.replace("index.html", "a/b")).fails(400, "InvalidArgument");
    writer.put("/site?website", SITE).ok();
    assert_eq!(reader.get("/site?website").ok().all("ReplaceKeyPrefixWith"), ["blog/"]);
    for target in ["/", "/blog", "/missing"] {
        visitor.fails(target, 403, "AccessDenied");
    }
    let signed = reader.with_host(visitor.host.to_owned()).sign("GET", "/", &[], now_ms());
    assert_eq!(reader.send_signed("GET", "/", signed, b"").expect("an answer").status, 403, "keys count for nothing");

    let statement = |effect: &str, keys: &str| {
        let resource = format!("arn:aws:s3:::site/{keys}");
        json!({"Effect": effect, "Principal": "*", "Action": "s3:*", "Resource": resource})
    };
    writer.allow_public("site");
    writer
        .put("/site?policy", json!({"Statement": [statement("Allow", "*"), statement("Deny", "closed/*")]}).to_string())
        .ok();
    writer.send("PUT", "/site/moved", &[("x-amz-website-redirect-location", "https://b.test/")], "").ok();
    pages_and_redirects(&visitor);
    Visitor::new(reader, "site.s3.test").send("GET", "/blog/", &[]).fails(403, "AccessDenied");
    configuration_by_operators(cluster, &visitor);
    own_host_name(cluster, writer, reader);
}

fn pages_and_redirects(visitor: &Visitor) {
    for (target, wanted) in [
        ("/", "200 index.html"),
        ("/blog/", "200 blog/index.html"),
        ("/index.html?acl&versionId=1", "200 index.html"),
        ("/blog?page=2", "302 /blog/?page=2"),
        ("/news/a%20b", "301 http://site.web.test/blog/a%20b"),
        ("/moved", "301 https://b.test/"),
        ("/missing", "404 404.html"),
        ("/missing/", "404 404.html"),
        ("/closed/page", "403 404.html"),
    ] {
        assert_eq!(visitor.sees(target), wanted, "{target}");
    }
    let head = visitor.send("HEAD", "/", &[]).ok();
    assert_eq!([head.header("content-type"), head.header("content-length")], ["text/html", "10"]);
    assert_eq!(visitor.send("GET", "/", &[("if-none-match", head.header("etag"))]).status, 304);
    let start = |target: &str| visitor.send("GET", target, &[("range", "bytes=0-4")]);
    assert_eq!((start("/").status, start("/").text()), (206, "index".to_owned()));
    assert_eq!((start("/missing").status, start("/missing").text()), (404, "404.html".to_owned()));
    // The policy would allow both through the API.
    assert_eq!(["PUT", "DELETE"].map(|method| visitor.send(method, "/index.html", &[]).status), [405; 2]);
}

fn configuration_by_operators(cluster: &Cluster, visitor: &Visitor) {
    let api = Api::of(cluster);
    let changed = done(cluster, "s3 bucket set-website site --error none");
    assert_eq!(changed["website_hosts"], json!([visitor.host]));
    assert_eq!(changed["website"]["rules"][0]["prefix"], "news/");
    visitor.fails("/missing", 404, "NoSuchKey");
    let rules = json!([{"on_error": 404, "host": "b.test", "status": 302}]);
    api.put("/s3/buckets/site/website", json!({"rules": rules})).expect_problem(400, "invalid");
    api.put("/s3/buckets/site/website", json!({"index_document": "index.html", "rules": rules})).expect(200);
    assert_eq!([visitor.sees("/"), visitor.sees("/missing")], ["200 index.html", "302 http://b.test/missing"]);
    api.delete("/s3/buckets/site/website").expect(204);
    visitor.fails("/", 404, "NoSuchWebsiteConfiguration");
}

fn own_host_name(cluster: &Cluster, writer: &S3, reader: &S3) {
    let visitor = Visitor::new(reader, "shop.test");
    writer.put("/shop.test", "").ok();
    done(cluster, "s3 bucket set-website shop.test --redirect-to https://www.shop.test");
    assert_eq!(visitor.sees("/site/index.html"), "200 index.html", "a user alone cannot take a name from the API");
    Api::of(cluster).patch("/s3", json!({"add_website_host": "shop.test"})).expect(200);
    assert_eq!(done(cluster, "s3 set --access-log off")["website_hosts"], json!(["*.web.test", "shop.test"]));
    assert_eq!(visitor.sees("/cart?item=1"), "301 https://www.shop.test/cart?item=1");
    done(cluster, "s3 set --remove-website-host shop.test");
    assert_eq!(visitor.sees("/site/index.html"), "200 index.html");
}
