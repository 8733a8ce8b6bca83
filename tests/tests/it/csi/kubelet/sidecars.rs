//! Stand-ins for the sidecars and the snapshot controller, whose images a test cannot pull.
//!
//! They make the same calls on the sockets in the chart's pods, which the containers of `tools.sh` relay. They read and
//! change objects as the chart's service account.

use super::super::helm::{client, words};
use super::super::*;
use super::platform::HOST;
use cairn_csi::DRIVER_NAME;
use serde_json::{Value, json};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};

const FINALIZER: &str = "test.cairn/sidecars";

/// The provisioner, the attacher, the resizer and the snapshotter.
pub(super) struct Sidecars {
    controller: Plugin,
    dir: PathBuf,
}

/// The objects that they watch.
struct Objects(Value);

impl Objects {
    fn of(&self, kind: &'static str) -> impl Iterator<Item = &Value> {
        self.0["items"].as_array().expect("a list").iter().filter(move |object| object["kind"] == kind)
    }

    fn find(&self, kind: &'static str, name: &Value) -> Option<&Value> {
        self.of(kind).find(|object| object["metadata"]["name"] == *name)
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text")).to_owned()
}

fn bytes(quantity: &Value) -> i64 {
    text(quantity).strip_suffix("Mi").and_then(|number| number.parse::<i64>().ok()).expect("a number of Mi") * MIB
}

fn storage(bytes: i64) -> Value {
    assert_eq!(bytes % MIB, 0, "{bytes}");
    json!({"storage": format!("{}Mi", bytes / MIB)})
}

fn handle(volume: &Value) -> String {
    text(&volume["spec"]["csi"]["volumeHandle"])
}

fn is_deleted(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// The capability for the `spec` of a claim or of a volume.
fn capability(spec: &Value, fs_type: &Value) -> VolumeCapability {
    use access_mode::{MULTI_NODE_MULTI_WRITER, SINGLE_NODE_WRITER};
    let mode = if spec["accessModes"][0] == "ReadWriteMany" { MULTI_NODE_MULTI_WRITER } else { SINGLE_NODE_WRITER };
    if spec["volumeMode"] == "Block" {
        return block(mode);
    }
    let mount = Some(MountVolume { fs_type: text(fs_type), mount_flags: Vec::new() });
    VolumeCapability { block: None, mount, ..block(mode) }
}

impl Sidecars {
    /// Connects to the controller's pod at `address`.
    pub(super) fn connect(dir: &Path, address: &str) -> Self {
        // Unlike the sidecars, kubectl reads a status before it patches it.
        for line in [
            "create clusterrole status --verb get --resource volumeattachments/status,persistentvolumeclaims/status",
            "create clusterrolebinding status --clusterrole status --serviceaccount cairn:cairn-controller",
        ] {
            client(dir, "kubectl", line, "").must_succeed(line);
        }
        let line = format!("UNIX-LISTEN:csi.sock,fork,unlink-early TCP:{address}:9000");
        let socket = dir.join("csi.sock");
        let mut daemon = Daemon::start(&mut words("socat", dir, &line), dir.join("relay.log"));
        daemon.wait_until("the relays listen", || {
            TcpStream::connect((address, 9000)).is_ok() && UnixStream::connect(&socket).is_ok()
        });
        Self { controller: Plugin { daemon, socket }, dir: dir.to_owned() }
    }

    /// Does what the present objects ask for.
    pub(super) fn reconcile(&self) {
        let kinds = "pvc,pv,volumeattachments,storageclasses,csinodes,volumesnapshots";
        let objects = Objects(serde_json::from_str(&self.kubectl(&format!("get {kinds} -o json"), "")).expect("JSON"));
        for claim in objects.of("PersistentVolumeClaim").filter(|claim| !is_deleted(claim)) {
            let name = json!(format!("pvc-{}", text(&claim["metadata"]["uid"])));
            match objects.find("PersistentVolume", &name) {
                Some(volume) => self.expand(claim, volume),
                None => self.provision(&objects, claim, text(&name)),
            }
        }
        objects.of("VolumeAttachment").for_each(|attachment| self.attach_or_detach(&objects, attachment));
        objects.of("VolumeSnapshot").for_each(|snapshot| self.take_or_delete(&objects, snapshot));
        for volume in objects.of("PersistentVolume").filter(|it| it["status"]["phase"] == "Released" && !is_deleted(it))
        {
            let name = &volume["metadata"]["name"];
            if !objects.of("VolumeAttachment").any(|it| it["spec"]["source"]["persistentVolumeName"] == *name) {
                self.controller.delete(&handle(volume));
                self.kubectl(&format!("delete pv {} --wait=false", text(name)), "");
            }
        }
    }

    fn kubectl(&self, line: &str, input: &str) -> String {
        let line = format!("--as system:serviceaccount:cairn:cairn-controller {line}");
        client(&self.dir, "kubectl", &line, input).must_succeed(&line)
    }

    fn patch(&self, object: &Value, options: &str, patch: &Value) {
        let kind = text(&object["kind"]);
        let name = text(&object["metadata"]["name"]);
        self.kubectl(
            &format!("patch {kind} {name} --type merge --patch-file /dev/stdin {options}"),
            &patch.to_string(),
        );
    }

    fn set_finalizers(&self, object: &Value, finalizers: &[&str]) {
        self.patch(object, "", &json!({"metadata": {"finalizers": finalizers}}));
    }

    fn provision(&self, objects: &Objects, claim: &Value, name: String) {
        let metadata = &claim["metadata"];
        let spec = &claim["spec"];
        let class = objects.find("StorageClass", &spec["storageClassName"]).expect("the class exists");
        let mut parameters: Map = serde_json::from_value(class["parameters"].clone()).expect("parameters");
        let fs_type = json!(parameters.remove("csi.storage.k8s.io/fstype").filter(|_| spec["volumeMode"] != "Block"));
        for key in ["name", "namespace"] {
            parameters.insert(format!("csi.storage.k8s.io/pvc/{key}"), text(&metadata[key]));
        }
        let source = objects.find("VolumeSnapshot", &spec["dataSource"]["name"]).map(|snapshot| VolumeContentSource {
            snapshot: Some(SnapshotSource { snapshot_id: text(&snapshot["status"]["snapshotHandle"]) }),
            volume: None,
        });
        let created = self.controller.create(&CreateVolumeRequest {
            volume_capabilities: vec![capability(spec, &fs_type)],
            volume_content_source: source,
            parameters,
            ..create_request(&name, bytes(&spec["resources"]["requests"]["storage"]))
        });
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER_NAME}},
            "spec": {
                "csi": {"driver": DRIVER_NAME, "volumeHandle": created.volume_id, "fsType": fs_type},
                "claimRef": {"namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"]},
                "capacity": storage(created.capacity_bytes), "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
                "accessModes": spec["accessModes"], "volumeMode": spec["volumeMode"],
                "storageClassName": spec["storageClassName"],
            },
        });
        self.kubectl("create --validate=false -f -", &volume.to_string());
    }

    fn expand(&self, claim: &Value, volume: &Value) {
        let wanted = bytes(&claim["spec"]["resources"]["requests"]["storage"]);
        if wanted <= bytes(&volume["spec"]["capacity"]["storage"]) {
            return;
        }
        let reply = self.controller.expand(&handle(volume), wanted);
        let size = storage(reply.capacity_bytes);
        self.patch(volume, "", &json!({"spec": {"capacity": size}}));
        let status = if reply.node_expansion_required {
            json!({"allocatedResources": size, "allocatedResourceStatuses": {"storage": "NodeResizePending"}})
        } else {
            json!({"capacity": size})
        };
        self.patch(claim, "--subresource status", &json!({"status": status}));
    }

    fn attach_or_detach(&self, objects: &Objects, attachment: &Value) {
        let spec = &attachment["spec"];
        let volume = objects.find("PersistentVolume", &spec["source"]["persistentVolumeName"]);
        let (Some(volume), Some(node)) = (volume, objects.find("CSINode", &spec["nodeName"])) else { return };
        let node_id = text(&node["spec"]["drivers"][0]["nodeID"]);
        if is_deleted(attachment) {
            self.controller.unpublish(&handle(volume), &node_id);
            self.set_finalizers(attachment, &[]);
        } else if attachment["status"]["attached"] != true {
            self.set_finalizers(attachment, &[FINALIZER]);
            let volume_capability = Some(capability(&volume["spec"], &volume["spec"]["csi"]["fsType"]));
            let request = ControllerPublishVolumeRequest {
                volume_id: handle(volume),
                node_id,
                volume_capability,
                readonly: false,
            };
            self.controller.twice::<()>("Controller/ControllerPublishVolume", &request);
            self.patch(attachment, "--subresource status", &json!({"status": {"attached": true}}));
        }
    }

    /// The status holds the id of the snapshot, in place of a VolumeSnapshotContent.
    fn take_or_delete(&self, objects: &Objects, snapshot: &Value) {
        if is_deleted(snapshot) {
            let request = DeleteSnapshotRequest { snapshot_id: text(&snapshot["status"]["snapshotHandle"]) };
            self.controller.twice::<()>("Controller/DeleteSnapshot", &request);
            self.set_finalizers(snapshot, &[]);
        } else if snapshot["status"]["readyToUse"] != true {
            let claim = objects.find("PersistentVolumeClaim", &snapshot["spec"]["source"]["persistentVolumeClaimName"]);
            let volume = claim.and_then(|claim| objects.find("PersistentVolume", &claim["spec"]["volumeName"]));
            let name = format!("snapshot-{}", text(&snapshot["metadata"]["uid"]));
            self.set_finalizers(snapshot, &[FINALIZER]);
            let taken = self.controller.snapshot(&handle(volume.expect("the claim is bound")), &name);
            let status = json!({"readyToUse": taken.ready_to_use, "snapshotHandle": taken.snapshot_id});
            self.patch(snapshot, "", &json!({"status": status}));
        }
    }
}

/// The reply to `GetInfo` of the kubelet's registration API.
#[derive(Clone, PartialEq, Message)]
struct PluginInfo {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    endpoint: String,
    #[prost(string, tag = "4")]
    supported_version: String,
}

/// Starts the registrar, which tells the kubelet the `endpoint` of the node plug-in. It ends with the process.
pub(super) fn start_registrar(endpoint: &str) {
    let kind = "CSIPlugin".into();
    let name = DRIVER_NAME.into();
    let supported_version = "1.0.0".into();
    let info = PluginInfo { kind, name, endpoint: endpoint.into(), supported_version }.encode_to_vec();
    let listener = TcpListener::bind((HOST, 9001)).expect("listen");
    let serve = move || listener.incoming().flatten().for_each(|stream| drop(answer_calls(stream, &info)));
    std::thread::Builder::new().name("registrar".into()).spawn(serve).expect("start a thread");
}

/// Answers each gRPC call with `reply`. The kubelet's other call has a reply without fields, and so accepts any.
///
/// The kubelet may give the path of the socket as the authority, which `h2` refuses. So this reads the frames itself.
fn answer_calls(mut stream: TcpStream, reply: &[u8]) -> io::Result<()> {
    // RFC 9113, section 6.
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const END_STREAM: u8 = 1;
    const ACK: u8 = 1;
    const END_HEADERS: u8 = 4;
    // RFC 7541: the entry `:status: 200` of the static table, and fields without indexing.
    const HEAD: &[u8] = b"\x88\x00\x0ccontent-type\x10application/grpc";
    const TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";
    let frame = |kind: u8, flags: u8, id: &[u8], payload: &[u8]| {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], id, payload].concat()
    };
    let message = [&[0][..], &(reply.len() as u32).to_be_bytes(), reply].concat();
    stream.read_exact(&mut [0; b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len()])?;
    stream.write_all(&frame(SETTINGS, 0, &[0; 4], &[]))?;
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head)?;
        let [high, middle, low, kind, flags, id @ ..] = head;
        stream.read_exact(&mut vec![0; u32::from_be_bytes([0, high, middle, low]) as usize])?;
        match kind {
            SETTINGS if flags & ACK == 0 => stream.write_all(&frame(SETTINGS, ACK, &id, &[]))?,
            DATA if flags & END_STREAM != 0 => {
                stream.write_all(&frame(HEADERS, END_HEADERS, &id, HEAD))?;
                stream.write_all(&frame(DATA, 0, &id, &message))?;
                stream.write_all(&frame(HEADERS, END_HEADERS | END_STREAM, &id, TRAILERS))?;
            }
            _ => {}
        }
    }
}
