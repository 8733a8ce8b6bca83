//! The web console: its files over HTTP, and `web/tests` with Node.js and Chromium.

mod volumes;

use crate::needs;
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS};
use std::path::{Path, PathBuf};
use std::process::Command;

/// All that a first visit downloads, gzipped.
const SIZE_MAX: usize = 300_000;

pub fn web() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../web")
}

pub fn has_packages() -> bool {
    let has = web().join("node_modules/playwright-core").is_dir();
    if !has {
        process::skip("the console's packages are not installed: run `npm ci` in web/");
    }
    has
}

/// The size of a file as it is sent to a client that accepts gzip, and whether it was compressed.
fn sent_size(api: &Api, path: &str) -> (usize, bool) {
    let agent = ureq::Agent::config_builder().proxy(None).timeout_global(Some(HANGS)).build().new_agent();
    let mut response = agent.get(format!("{}{path}", api.url)).header("accept-encoding", "gzip").call().expect(path);
    let is_compressed = response.headers().get("content-encoding").is_some_and(|coding| coding == "gzip");
    (response.body_mut().read_to_vec().expect("the body").len(), is_compressed)
}

#[test]
fn the_console_is_small_and_served_with_a_policy_at_every_view() {
    needs!("node", "npm");
    let cluster = Cluster::shared();
    let api = Api::of(&cluster).anonymous();
    let page = api.get_root("/");
    assert_eq!(page.status, 200, "{}", page.text);
    assert_eq!(page.headers["cache-control"], "no-cache");
    let policy = page.headers["content-security-policy"].to_str().expect("text");
    assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
    assert_eq!(api.get_root("/volumes/a.b?range=1h").text, page.text.replace("\"./", "\"../"));
    for (method, path) in [("GET", "/api/v1/nothing"), ("GET", "/assets/nothing.js"), ("POST", "/volumes")] {
        assert_ne!(api.send(method, path, None).text, page.text, "{method} {path}");
    }

    let files: Vec<&str> = page.text.split('"').filter(|it| it.starts_with("./")).map(|it| &it[1..]).collect();
    assert!(files.iter().any(|file| file.ends_with(".js")), "{files:?}");
    let mut total = page.text.len();
    for file in files {
        let (size, is_compressed) = sent_size(&api, file);
        total += size;
        if file.starts_with("/assets/") {
            let plain = api.get_root(file);
            assert!(is_compressed && plain.headers["cache-control"].to_str().expect("text").contains("immutable"));
            assert!(!plain.text.contains("import(\""), "{file} loads files that are not counted here");
        }
    }
    assert!(total < SIZE_MAX, "the console has {total} bytes");
}

#[test]
fn the_lock_file_of_the_console_names_no_registry() {
    let lock = std::fs::read_to_string(web().join("package-lock.json")).expect("read the lock file");
    assert!(lock.contains("\"integrity\"") && !lock.contains("\"resolved\""));
}

#[test]
fn the_unit_tests_of_the_console_pass() {
    needs!("node");
    if has_packages() {
        process::run(Command::new("node").arg("tests/units.js").current_dir(web()), HANGS).must_succeed("units.js");
    }
}

#[test]
fn an_operator_runs_the_cluster_from_the_console() {
    needs!("node", "chromium");
    if !has_packages() {
        return;
    }
    let cluster = Cluster::start(HANGS);
    let token = std::fs::read_to_string(cluster.dir().join("etc/api-token")).expect("read quickstart's token");
    let mut node = cluster.command("node");
    node.arg("tests/browser.js")
        .current_dir(web())
        .env("CHROMIUM", process::find_tool("chromium").expect("it was found above"))
        .env("CAIRN_API", Api::of(&cluster).url)
        .env("CAIRN_API_TOKEN", token.trim())
        .env("CAIRN_TEST_STEPS", cairn_testkit::size("main", "all"))
        .env("CAIRN_TEST_CS_PID", cluster.processes()["cs2"].to_string());
    process::die_with_test(&mut node, libc::SIGTERM);
    print!("{}", process::run(&mut node, HANGS).must_succeed("browser.js"));
}

#[test]
#[ignore = "soak"]
fn two_consoles_work_in_one_browser_behind_nginx() {
    needs!("node", "chromium", "nginx", "openssl");
    if !has_packages() {
        return;
    }
    let mut cluster = Cluster::shared();
    let other = Cluster::start(HANGS);
    let token = |cluster: &Cluster| std::fs::read_to_string(cluster.dir().join("etc/api-token")).expect("read a token");
    let [inner, plain, tls] = [(); 3].map(|()| cairn_testkit::reserve_port());
    cluster
        .run_by_hand("proxied", &["mgmt", "--listen", &format!("127.0.0.1:{inner}"), "--trusted-proxy", "127.0.0.1"]);
    let dir = other.beside("nginx");
    std::fs::create_dir(&dir).expect("make a directory");
    let first = format!("http://127.0.0.1:{inner}");
    let second = Api::of(&other).url;
    let temporary =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path {it};")).concat();
    let config = format!(
        "daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {temporary}
         server {{ listen 127.0.0.1:{plain}; listen 127.0.0.1:{tls} ssl; ssl_certificate crt; ssl_certificate_key key;
           auth_basic staff; auth_basic_user_file users;
           location /storage/one/ {{ proxy_pass {first}/; }} location /two/ {{ proxy_pass {second}/; }} }} }}"
    );
    std::fs::write(dir.join("nginx.conf"), config).expect("write");
    std::fs::write(dir.join("users"), "staff:{PLAIN}secret\n").expect("write");
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a -keyout key -out crt";
    process::run(Command::new("openssl").args(request.split(' ')).current_dir(&dir), HANGS).must_succeed("openssl");
    let mut nginx = Command::new(process::find_tool("nginx").expect("it was found above"));
    process::die_with_test(nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(&dir), libc::SIGKILL);
    let mut nginx = nginx.spawn().expect("start nginx");
    for port in [inner, tls] {
        process::poll("it listens", HANGS, || std::net::TcpStream::connect(("127.0.0.1", port)).ok());
    }

    let mut node = other.command("node");
    node.arg("tests/proxy.js")
        .current_dir(web())
        .env("CHROMIUM", process::find_tool("chromium").expect("it was found above"))
        .env("CAIRN_TEST_PORTS", format!("{plain} {tls}"))
        .env("CAIRN_TEST_TOKENS", format!("{} {}", token(&cluster).trim(), token(&other).trim()));
    process::die_with_test(&mut node, libc::SIGTERM);
    let outcome = process::run(&mut node, HANGS);
    nginx.kill().and_then(|()| nginx.wait()).expect("stop nginx");
    outcome.must_succeed("proxy.js");
    assert!(cluster.stop_by_hand("proxied").success());
}
