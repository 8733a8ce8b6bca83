//! Keeps the API complete: each command that changes something names its route, or says why it has none.

use super::{CHANGING_ARGUMENTS, is_reading};
use crate::Cli;
use clap::CommandFactory;
use std::collections::BTreeSet;

/// Commands, and the route that does the same.
const ROUTES: &str = "
    alert channel add: POST /channels
    alert channel delete: DELETE /channels/{name}
    alert channel set: PATCH /channels/{name}
    alert forget: POST /alerts/{id}/forget
    alert hold: PATCH /alerts/catalogue/{rule}
    alert silence: POST /silences
    alert unsilence: DELETE /silences/{id}
    backup create: POST /backup-targets/{name}/backups
    backup delete: DELETE /backup-targets/{name}/backups/{id}
    backup policy create: POST /backup-policies
    backup policy delete: DELETE /backup-policies/{name}
    backup policy run: POST /backup-policies/{name}/run
    backup policy set: PUT /backup-policies/{name}
    backup restore: POST /backup-targets/{name}/restore
    backup target add: POST /backup-targets
    backup target remove: DELETE /backup-targets/{name}
    backup target set: PUT /backup-targets/{name}
    backup verify: POST /backup-targets/{name}/backups/{id}/verify
    clone: POST /files/clones
    cluster cmd: POST /peers/{name}/commands
    cluster start: POST /cluster/start
    damage accept-older: POST /damage/{id}/accept-older
    damage reset-header: POST /damage/{id}/reset-header
    cluster stop: POST /cluster/stop
    configure-cs: PUT /servers/{id}/journal
    cs grow: POST /servers/{id}/grow
    cs set: PATCH /servers/{id}/settings
    cs set-location: PATCH /servers/{id}/location
    csi unpublish: DELETE /csi/publications/{handle}
    directory create: POST /directories
    directory delete: DELETE /directories
    disk add, disk replace, make-cs, replace-cs: POST /hosts/{host}/disks
    disk remove, rm-cs: POST /servers/{id}/drain
    export create: POST /peer-exports
    export delete: DELETE /peer-exports
    ha accept: PUT /ha/peers/{name}
    ha add: POST /ha/resources
    ha join: PUT /hosts/{host}/ha-node
    ha leave: DELETE /ha/nodes/{name}
    ha move: POST /ha/resources/{name}/move
    ha remove: DELETE /ha/resources/{name}
    ha set-config: PATCH /ha/config
    ha start: POST /ha/resources/{name}/start
    ha stop: POST /ha/resources/{name}/stop
    iscsi account-create: POST /iscsi/accounts
    iscsi account-delete: DELETE /iscsi/accounts/{user}
    iscsi account-set: PATCH /iscsi/accounts/{user}
    iscsi create: POST /iscsi/targets
    iscsi delete: DELETE /iscsi/targets/{name}
    iscsi lun-add: POST /iscsi/targets/{name}/luns
    iscsi lun-delete: DELETE /iscsi/targets/{name}/luns/{lun}
    iscsi lun-grow: PATCH /iscsi/targets/{name}/luns/{lun}
    iscsi set: PATCH /iscsi/targets/{name}
    iscsi start: POST /iscsi/targets/{name}/start
    iscsi stop: POST /iscsi/targets/{name}/stop
    job cancel: POST /jobs/{id}/cancel
    job retry: POST /jobs/{id}/retry
    key create: POST /keys/{name}
    key delete: DELETE /keys/{name}
    key import: POST /keys
    key rotate: POST /keys/{name}/rotate
    key unwrap-secrets: DELETE /security/secrets-key
    key wrap-secrets: PUT /security/secrets-key
    kv delete: DELETE /kv
    kv put: PUT /kv
    load-license, set-config: PATCH /config
    make-mds: POST /metadata-servers
    metrics retention: PATCH /metrics/retention
    msm register: PUT /msm
    msm unregister: DELETE /msm
    nfs export add: POST /nfs/exports
    nfs export remove: DELETE /nfs/exports/{id}
    node address: PUT /hosts/{host}/address
    node drain: POST /ha/nodes/{name}/drain
    node expel: POST /security/nodes/{node}/expel
    node invite: POST /security/invitations
    node password: PUT /security/password
    node remove: DELETE /hosts/{host}
    node resume: POST /ha/nodes/{name}/resume
    node tls: PUT /security/tls
    nvme create: POST /nvme/subsystems
    nvme delete: DELETE /nvme/subsystems/{name}
    nvme host-add: POST /nvme/subsystems/{name}/hosts
    nvme host-remove: DELETE /nvme/subsystems/{name}/hosts/{nqn}
    nvme ns-add: POST /nvme/subsystems/{name}/namespaces
    nvme ns-remove: DELETE /nvme/subsystems/{name}/namespaces/{id}
    nvme set, nvme start, nvme stop: PATCH /nvme/subsystems/{name}
    peer add: POST /peers
    peer invite: POST /peer-invitations
    peer remove: DELETE /peers/{name}
    policy create: POST /policies
    policy delete: DELETE /policies/{name}
    policy run: POST /policies/{name}/run
    policy set: PUT /policies/{name}
    replication create: POST /replications
    replication delete: DELETE /replications
    replication failback: POST /replications/failback
    replication failover: POST /replications/failover
    replication switchover: POST /mirrors/{volume}/switchover
    replication sync: POST /replications/sync
    replication test: POST /replications/test
    revoke: DELETE /clients/{id}
    rm-mds: DELETE /metadata-servers/{id}
    s3 bucket create: POST /s3/buckets
    s3 bucket delete: DELETE /s3/buckets/{name}
    s3 bucket set-lifecycle: PUT /s3/buckets/{name}/lifecycle
    s3 bucket set-policy: PUT /s3/buckets/{name}/policy
    s3 bucket set-versioning: PUT /s3/buckets/{name}/versioning
    s3 bucket set-owner, s3 bucket set-quota: PATCH /s3/buckets/{name}
    s3 key create: POST /s3/keys
    s3 key revoke: DELETE /s3/keys/{access_key}
    s3 object delete: DELETE /s3/buckets/{name}/object
    s3 object download: GET /s3/buckets/{name}/object
    s3 object share: POST /s3/buckets/{name}/links
    s3 object upload: PUT /s3/buckets/{name}/object
    s3 set, s3 split: PATCH /s3
    s3 user create: POST /s3/users
    s3 user delete: DELETE /s3/users/{name}
    s3 user disable, s3 user enable, s3 user set-quota: PATCH /s3/users/{name}
    service add: PUT /services/{service}/hosts/{host}
    service remove: DELETE /services/{service}/hosts/{host}
    set-attr: PATCH /files/attributes
    snapshot create: POST /snapshots
    snapshot delete: DELETE /volumes/{volume}/snapshots/{name}
    snapshot protect: PUT /volumes/{volume}/snapshots/{name}/protection
    snapshot receive: POST /snapshot-imports
    snapshot rename: PATCH /volumes/{volume}/snapshots/{name}
    snapshot unprotect: DELETE /volumes/{volume}/snapshots/{name}/protection
    sso delete: DELETE /sso
    sso set: PATCH /sso
    template create: POST /templates
    template delete: DELETE /templates/{name}
    template set: PATCH /templates/{name}
    token create, service login: POST /tokens
    token delete: DELETE /tokens/{id}
    token set: PATCH /tokens/{id}
    upgrade --finalize: POST /upgrade/finalize
    upgrade --rolling: POST /upgrade/rolling
    user create: POST /users
    user delete: DELETE /users/{name}
    user set: PATCH /users/{name}
    volume attach: POST /attachments
    volume clone, volume create: POST /volumes
    volume delete: DELETE /volumes/{volume}
    volume detach: DELETE /attachments/{host}/{volume}
    volume export: GET /volumes/{volume}/export
    volume flatten: POST /volumes/{volume}/flatten
    volume import: POST /volume-imports
    volume move: POST /moves
    volume purge: DELETE /trash/{volume}
    volume rename, volume set: PATCH /volumes/{volume}
    volume resize, nvme ns-grow: POST /volumes/{volume}/resize
    volume restore: POST /trash/{volume}/restore
    volume rollback: POST /volumes/{volume}/rollback
    volume seal: POST /volumes/{volume}/seal
    witness disable, witness enable: PUT /witness";

/// Commands, and why they can only run on a host. `docs/guide/api.md` names the routes for their parts in the cluster.
const WITHOUT_ROUTE: &str = "
    auth-node, node join: they give a key to a host that the cluster cannot ask yet, and list that key
    node new-id: it gives a key to a clone, which the cluster cannot ask apart from its original, and lists that key
    node init: it creates the cluster
    configure-mds: it changes the files of a stopped metadata server, and sends no request
    salvage-cs: it changes the store of a stopped chunk server
    prepare-drive: it formats a local drive, which the administrator then mounts
    recover-metadata: it reads local stores and files while there is no cluster, and so no API
    key load: it notes on this host where that finds a secret, and the cluster never names a command to run
    bench: it measures the disks and the network as this host sees them
    msm forget, msm user create, msm user delete: they change the files of a manager, and no cluster
    update-license: it changes nothing";

fn table(text: &'static str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = text.trim().lines().map(|line| line.trim().split_once(": ").expect("a line has a colon"));
    lines.flat_map(|(commands, about)| commands.split(", ").map(move |command| (command, about)))
}

fn collect(command: &clap::Command, path: &str, changing: &mut BTreeSet<String>) {
    for inner in command.get_subcommands() {
        let path = format!("{path} {}", inner.get_name()).trim().to_owned();
        if !inner.has_subcommands() && !is_reading(&path) {
            changing.insert(path.clone());
        }
        collect(inner, &path, changing);
    }
}

#[test]
fn each_changing_command_has_a_route_or_a_reason_to_have_none() {
    let mut changing = BTreeSet::new();
    collect(&Cli::command(), "", &mut changing);
    // Its two changes are different operations.
    let (_, options) = CHANGING_ARGUMENTS.into_iter().find(|(command, _)| *command == "upgrade").unwrap();
    changing.remove("upgrade");
    changing.extend(options.split(' ').map(|option| format!("upgrade --{option}")));
    let listed: BTreeSet<String> = table(ROUTES).chain(table(WITHOUT_ROUTE)).map(|(it, _)| it.to_owned()).collect();
    let (missing, stale) = (Vec::from_iter(changing.difference(&listed)), Vec::from_iter(listed.difference(&changing)));
    assert!(missing.is_empty(), "give these a route and list it in {}: {missing:?}", file!());
    assert!(stale.is_empty(), "these are no commands that change something: {stale:?}");
}

#[test]
fn each_named_route_is_in_the_openapi_document() {
    let document = cairn_mgmt::openapi();
    for (command, route) in table(ROUTES) {
        let (method, path) = route.split_once(' ').unwrap();
        assert!(document["paths"][format!("/api/v1{path}")][method.to_lowercase()].is_object(), "{command}: {route}");
    }
}
