//! A customer's clone of a plain image.

use super::{MIB, Sites};
use cairn_tests::search::stores_contain;

#[test]
fn a_customers_clone_of_a_plain_image_has_its_key_through_backups_replication_and_a_flatten() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let [secret, exported, vault] = ["secret", "acme.key", "vault"].map(|name| a.root.join(name).display().to_string());
    std::fs::write(&secret, [7; 32]).expect("write the secret");
    let image = a.volume("image", 4 * MIB);
    a.done("snapshot create image base");
    a.done(&format!("key create acme --file {secret}"));
    a.done("project create acme --key acme");
    a.done(&format!("backup target create vault {vault}"));
    a.refused("project assign acme image", "encrypted with one of its keys");
    a.refused("volume clone image@base root --project acme --encrypt none", "encrypted with one of its keys");
    a.refused("volume create other 1M --encrypt acme", "only the data of project `acme`");
    a.refused("volume clone image@base other --encrypt acme", "only the data of project `acme`");

    a.done("volume clone image@base root --project acme");
    assert_eq!(a.json("volume info root")["encryption_key"], a.json("key list")[0]["id"]);
    let mut content = image.clone();
    let mut disk = a.attach("root");
    disk.write(&mut content, 100..MIB / 2 + 100);
    disk.nbd.discard(MIB as u64, 8192).expect("discard");
    content[MIB..MIB + 8192].fill(0);
    disk.write(&mut content, 3 * MIB..3 * MIB + 5000);
    disk.assert_content(&content);
    drop(disk);
    let [of_image, written] = [&image[8192..8224], &content[8192..8224]];
    assert_eq!(stores_contain(&a.dir, [of_image, written]), [true, false]);

    a.done("snapshot create root first");
    a.refused("volume clone root@first other", "only the data of project `acme`");
    a.done("backup create root --target vault");
    a.done("backup restore root --name restored");
    a.assert_content("restored", &content);
    std::fs::write(&exported, a.done("key export acme")).expect("save the key");
    b.done(&format!("key import {exported}"));
    b.done(&format!("key load acme --file {secret}"));
    a.done("replication create root --to quickstart2 --every 1h");
    a.done("replication sync root");
    b.done("replication test root");
    b.assert_content("root-test", &content);

    a.done("volume flatten root");
    a.done("job wait");
    a.done("volume delete image --snapshots --no-trash --yes");
    a.assert_content("root", &content);
    assert_eq!(stores_contain(&a.dir, [written]), [false]);
}
