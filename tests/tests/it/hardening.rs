//! The hardening by `node init`, and the secrets that the cluster password wraps.

use crate::by_hand::{Node, PASSWORD, free_addrs, voters};
use cairn_tests::cluster::scratch;
use cairn_tests::process::Outcome;
use cairn_tests::search::file_contains;
use cairn_wire::auth::ClusterKey;

const NEW_PASSWORD: &str = "battery staple\n";

fn typed(node: &Node, line: &str, input: &str) -> Outcome {
    node.with_password(&Vec::from_iter(line.split(' ')), input)
}

fn done(node: &Node, line: &str) -> String {
    node.done(&Vec::from_iter(line.split(' ')))
}

fn serve(node: &mut Node, dir: &str) {
    node.start("mds", &["mds", "run", "-r", dir]);
    node.wait_for("the metadata server leads", |stat| voters(stat) == 1);
}

#[test]
fn a_hardened_cluster_raises_nothing_and_its_backup_needs_the_password() {
    let scratch = scratch();
    let addr = &free_addrs(1)[0];
    let [mut first, later, mut rescuer] = ["a", "b", "c"].map(|name| Node::new(scratch.path(), name));
    std::fs::create_dir(scratch.path().join("disk")).expect("create a directory");
    let options = "--disk disk --size 256M --no-units --state-dir var --little-space";
    typed(&first, &format!("node init -a {addr} {options}"), PASSWORD).must_succeed("node init");
    serve(&mut first, "var/hand/mds");
    let auth = format!("auth-node -b {addr}");
    typed(&later, &auth, PASSWORD).must_fail("the password is disabled", 4, "wrong password");
    done(&first, "iscsi create -n open --no-chap");
    for line in ["iscsi start -t open", "nvme create open --no-secret --start", "ha join --libvirt"] {
        typed(&first, line, "").must_fail(line, 1, "the cluster is hardened");
    }
    for line in ["iscsi create -n safe", "iscsi start -t safe", "nvme create safe --start"] {
        done(&first, line);
    }
    done(&first, "node accept-unsafe nvme");
    done(&first, "nvme create open --no-secret --start");
    assert!(done(&first, "explain unsafe-setting").contains("does not apply"));

    done(&first, "node accept-unsafe nvme --undo");
    typed(&first, "node password --admit-hosts", NEW_PASSWORD).must_succeed("node password");
    let said = done(&first, "explain unsafe-setting");
    assert!(said.contains("nvme (open)") && said.contains("node password --disable"), "{said}");

    typed(&later, &auth, NEW_PASSWORD).must_succeed("the new password");
    let user = later.json(&["s3", "user", "create", "alice"]);
    assert!(done(&first, "s3 user list").contains("alice"));
    done(&first, "nfs export create / --network 192.0.2.0/24");
    done(&first, "metadata backup changed");
    let key = ClusterKey::derive("hand", NEW_PASSWORD.trim()).expect("a password").to_hex();
    for plain in [user["secret_key"].as_str().expect("a secret"), &key, "\"secret\""] {
        assert!(!file_contains(&scratch.path().join("changed"), plain.as_bytes()), "{plain}");
    }

    done(&first, "node password --disable");
    done(&first, "metadata backup disabled");
    first.stop("mds");
    let recover = format!("metadata recover -r new -a {addr} --from-backup disabled -p disk/cs");
    typed(&rescuer, &recover, "never the password\n").must_fail("a wrong password", 4, "does not open the secrets");
    typed(&rescuer, &recover, PASSWORD).must_fail("the old password", 4, "does not open the secrets");
    typed(&rescuer, &recover, NEW_PASSWORD).must_succeed("recover");
    serve(&mut rescuer, "new");
    assert!(done(&rescuer, "s3 user list").contains("alice"));
    assert!(!done(&rescuer, "nfs export list").contains("192.0.2.0/24"));
    let stopped = done(&rescuer, "metadata stopped");
    assert!(stopped.contains("s3-key:") && stopped.contains("192.0.2.0/24"), "{stopped}");
    done(&rescuer, "metadata resume nfs");
    assert!(done(&rescuer, "nfs export list").contains("192.0.2.0/24"));
}
