//! The Kubernetes objects of one release of the chart.

use super::bootstrap::Note;
use super::{Settings, text};
use anyhow::Result;
use cairn_admin::outbound::kubernetes::ApiServer;
use serde_json::{Value, json};

const NOTES: [(Note, &str); 4] =
    [(Note::Empty, "empty"), (Note::Used, "used"), (Note::Needed, "needed"), (Note::Full, "full")];
const EVENT_LENGTH_MAX: usize = 1000;

/// A pod of the release.
#[derive(Default)]
pub struct Peer {
    pub name: String,
    pub node: String,
    pub ip: Option<std::net::IpAddr>,
    pub note: Option<Note>,
    pub is_ending: bool,
    pub is_ready: bool,
    /// The hash of the template from which a DaemonSet has made it.
    pub revision: String,
    /// By the clock of the API server, in a form that sorts as text.
    pub created: String,
}

/// A volume of the driver that is attached to a node.
pub struct Attachment {
    pub volume: String,
    pub node: String,
    pub created: String,
}

pub struct Objects {
    api: ApiServer,
    pub settings: Settings,
}

/// An object with one value, at a path of keys.
fn nested(path: &[&str], value: Value) -> Value {
    let mut object = Value::Null;
    *path.iter().fold(&mut object, |inner, key| &mut inner[*key]) = value;
    object
}

impl Objects {
    pub fn new() -> Result<Self> {
        Ok(Self { settings: Settings::read()?, api: ApiServer::of_this_pod()? })
    }

    pub fn namespace(&self) -> &str {
        &self.api.namespace
    }

    fn path(&self, resource: &str, name: &str) -> String {
        format!("/api/v1/namespaces/{}/{resource}{name}", self.api.namespace)
    }

    pub fn own_node(&self) -> Result<Value> {
        Ok(self.api.call("GET", &format!("/api/v1/nodes/{}", self.settings.node), &Value::Null)?)
    }

    pub fn storage_nodes(&self) -> Result<Vec<String>> {
        self.select_storage_nodes("")
    }

    pub fn cordoned_storage_nodes(&self) -> Result<Vec<String>> {
        self.select_storage_nodes("spec.unschedulable%3Dtrue")
    }

    fn select_storage_nodes(&self, fields: &str) -> Result<Vec<String>> {
        let label = self.settings.key("storage");
        let nodes = self.api.list(&format!("/api/v1/nodes?labelSelector={label}%3Dtrue&fieldSelector={fields}"))?;
        Ok(nodes.iter().map(|node| text(&node["metadata"]["name"]).to_owned()).collect())
    }

    pub fn pods(&self, component: &str) -> Result<Vec<Peer>> {
        let release = self.settings.text("release");
        let selector = format!("app.kubernetes.io/instance%3D{release},app.kubernetes.io/component%3D{component}");
        let mut peers = Vec::new();
        for pod in &self.api.list(&self.path("pods?labelSelector=", &selector))? {
            let note = text(&pod["metadata"]["annotations"][self.settings.key("state").as_str()]);
            let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
            peers.push(Peer {
                name: text(&pod["metadata"]["name"]).to_owned(),
                node: text(&pod["spec"]["nodeName"]).to_owned(),
                ip: text(&pod["status"]["hostIP"]).parse().ok(),
                note: NOTES.iter().find(|(_, word)| *word == note).map(|(note, _)| *note),
                is_ending: !pod["metadata"]["deletionTimestamp"].is_null(),
                is_ready: conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True"),
                revision: text(&pod["metadata"]["labels"]["controller-revision-hash"]).to_owned(),
                created: text(&pod["metadata"]["creationTimestamp"]).to_owned(),
            });
        }
        Ok(peers)
    }

    pub fn delete_pod(&self, pod: &Peer) -> Result<()> {
        if !pod.is_ending {
            tracing::info!("deleting the pod {}", pod.name);
            self.api.call("DELETE", &self.path("pods/", &pod.name), &Value::Null)?;
        }
        Ok(())
    }

    pub fn set_note(&self, note: Note) -> Result<()> {
        let patch = nested(&["metadata", "annotations", &self.settings.key("state")], NOTES[note as usize].1.into());
        self.api.call("PATCH", &self.path("pods/", &self.settings.pod), &patch)?;
        Ok(())
    }

    /// Null if there is none.
    pub fn secret(&self, name: &str) -> Result<Value> {
        Ok(self.api.get(&self.path("secrets/", name))?)
    }

    /// Creates a Secret, or changes the one that has this version. Empty fields are removed. Returns the new version.
    pub fn write_secret(&self, name: &str, version: &str, fields: &[(&str, &str)]) -> Result<String> {
        let mut secret = nested(&["metadata", "name"], name.into());
        secret["metadata"]["resourceVersion"] = version.into();
        for &(key, value) in fields {
            if !value.is_empty() {
                secret["stringData"][key] = value.into();
            } else if !version.is_empty() {
                secret["data"][key] = Value::Null;
            }
        }
        let stored = if version.is_empty() {
            self.api.call("POST", &self.path("secrets", ""), &secret)?
        } else {
            self.api.call("PATCH", &self.path("secrets/", name), &secret)?
        };
        Ok(text(&stored["metadata"]["resourceVersion"]).to_owned())
    }

    /// Gives each storage node a guard.
    pub fn scale_guards(&self) -> Result<()> {
        let release = self.settings.text("release");
        let path = format!("/apis/apps/v1/namespaces/{}/deployments/{release}-guard/scale", self.api.namespace);
        let scale = self.api.get(&path)?;
        let nodes = self.storage_nodes()?;
        // A pod stays on a node that loses its label, and the ReplicaSet might delete another one in its place.
        for guard in &self.pods("guard")? {
            if !guard.node.is_empty() && !nodes.contains(&guard.node) {
                self.delete_pod(guard)?;
            }
        }
        let count = nodes.len();
        if !scale.is_null() && scale["spec"]["replicas"] != count {
            self.api.call("PATCH", &path, &nested(&["spec", "replicas"], count.into()))?;
        }
        Ok(())
    }

    /// The name of any PersistentVolume of the driver.
    pub fn any_volume(&self) -> Result<Option<String>> {
        let volumes = self.api.list("/api/v1/persistentvolumes")?;
        let found = volumes.iter().find(|volume| volume["spec"]["csi"]["driver"] == self.settings.text("driver"));
        Ok(found.map(|volume| text(&volume["metadata"]["name"]).to_owned()))
    }

    /// Another driver that has attached a volume to this node, or is about to.
    pub fn other_attacher(&self) -> Result<Option<String>> {
        let all = self.api.list("/apis/storage.k8s.io/v1/volumeattachments")?;
        let here = all.iter().filter(|item| item["spec"]["nodeName"] == self.settings.node.as_str());
        let mut attachers = here.map(|item| text(&item["spec"]["attacher"]));
        Ok(attachers.find(|attacher| *attacher != self.settings.text("driver")).map(str::to_owned))
    }

    pub fn attachments(&self) -> Result<Vec<Attachment>> {
        let all = self.api.list("/apis/storage.k8s.io/v1/volumeattachments")?;
        let ours = all.iter().filter(|item| item["spec"]["attacher"] == self.settings.text("driver"));
        let describe = |item: &Value| Attachment {
            volume: text(&item["spec"]["source"]["persistentVolumeName"]).to_owned(),
            node: text(&item["spec"]["nodeName"]).to_owned(),
            created: text(&item["metadata"]["creationTimestamp"]).to_owned(),
        };
        Ok(ours.map(describe).collect())
    }

    /// Adds a warning to the events of this pod.
    pub fn warn(&self, reason: &str, message: &str) -> Result<()> {
        let Settings { pod, node, .. } = &self.settings;
        let uid = self.api.get(&self.path("pods/", pod))?["metadata"]["uid"].take();
        let mut event = nested(&["metadata", "generateName"], format!("{pod}-").into());
        event["involvedObject"] = json!({"kind": "Pod", "namespace": self.api.namespace, "name": pod});
        event["involvedObject"]["uid"] = uid;
        event["source"]["component"] = "cairn".into();
        let message = format!("{node}: {message:.EVENT_LENGTH_MAX$}");
        let now = cairn_env_real::log::utc(cairn_env_real::clock::wall_ns());
        let fields = [
            ("type", "Warning"),
            ("reason", reason),
            ("message", &message),
            ("firstTimestamp", &now),
            ("lastTimestamp", &now),
        ];
        for (key, value) in fields {
            event[key] = value.into();
        }
        self.api.call("POST", &self.path("events", ""), &event)?;
        Ok(())
    }
}
