//! What the user of a Kubernetes cluster does and waits for, with `kubectl`.

use super::super::helm::client;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

/// Each look starts processes, which take the processor from the emulated node.
const LOOK_PERIOD: Duration = Duration::from_secs(2);

pub(super) struct User<'a> {
    /// It has the kubeconfig and the manifests.
    pub(super) dir: &'a Path,
    /// Runs before each look while the user waits.
    pub(super) meanwhile: &'a dyn Fn(),
}

impl User<'_> {
    pub(super) fn kubectl(&self, line: &str) -> String {
        client(self.dir, "kubectl", line, "").must_succeed(line)
    }

    pub(super) fn get(&self, what: &str) -> Value {
        serde_json::from_str(&self.kubectl(&format!("get {what} -o json"))).expect("JSON")
    }

    pub(super) fn list(&self, what: &str) -> Vec<Value> {
        self.get(what)["items"].as_array().expect("a list").clone()
    }

    pub(super) fn patch(&self, what: &str, patch: &Value) {
        let line = format!("patch {what} --type merge --patch-file /dev/stdin");
        client(self.dir, "kubectl", &line, &patch.to_string()).must_succeed(&line);
    }

    /// Runs shell commands in a pod, and returns what they print.
    pub(super) fn exec(&self, pod: &str, commands: &str) -> String {
        let outcome =
            client(self.dir, "kubectl", &format!("exec --stdin {pod} -- sh -e"), &format!("{commands}\nexit\n"));
        outcome.must_succeed(commands).trim().to_owned()
    }

    pub(super) fn wait_until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let begun = process::now();
        let mut next = process::now();
        poll(what, 2 * HANGS, || {
            if process::now() < next {
                return None;
            }
            (self.meanwhile)();
            next = process::now() + LOOK_PERIOD;
            holds().then_some(())
        });
        eprintln!("after {} s: {what}", begun.elapsed().as_secs());
    }

    /// Waits until `count` pods match the options of `kubectl get pods`, and all are ready.
    pub(super) fn wait_for_pods(&self, options: &str, count: usize) {
        let is_ready = |pod: &Value| {
            let mut containers = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
            assert!(pod["status"]["phase"] != "Failed" && containers.all(|it| it["restartCount"] == 0), "{pod:#}");
            let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|it| it["type"] == "Ready" && it["status"] == "True")
        };
        self.wait_until(&format!("the pods of {options} are ready"), || {
            self.list(&format!("pods {options}")).iter().filter(|pod| is_ready(pod)).count() == count
        });
    }
}
