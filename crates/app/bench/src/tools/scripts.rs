//! What the suite `tools` runs, in this order. Each script works on what the earlier ones have left.

/// Lines for `sh -e`, in the directory of the inputs.
pub struct Script {
    pub name: &'static str,
    pub program: &'static str,
    pub timed: &'static str,
    /// Verifies the result, and cleans up.
    pub check: &'static str,
}

/// `$URL` is an empty NBD export of `$SIZE` bytes, and `image` a file of that size.
pub const VOLUMES: [Script; 6] = [
    Script {
        name: "qemu-img convert into a volume",
        program: "qemu-img",
        timed: r#"qemu-img convert -n -t writeback -f raw -O raw image "$URL""#,
        check: r#"qemu-img compare -f raw -F raw image "$URL""#,
    },
    Script {
        name: "qemu-img map",
        program: "qemu-img",
        timed: r#"qemu-img map -f raw --output=json "$URL" > map"#,
        check: r#"grep -q '"data": true' map; grep -q '"data": false' map; rm map"#,
    },
    Script {
        name: "qemu-img convert from a volume",
        program: "qemu-img",
        timed: r#"qemu-img convert -f raw -O raw "$URL" copy"#,
        check: "qemu-img compare -f raw -F raw image copy; rm copy",
    },
    Script {
        name: "nbdcopy from a volume",
        program: "nbdcopy",
        timed: r#"nbdcopy "$URL" copy"#,
        check: "qemu-img compare -f raw -F raw image copy; rm copy",
    },
    Script { name: "fstrim's requests", program: "qemu-io", timed: DISCARD, check: IS_EMPTY },
    Script { name: "fstrim's requests again", program: "qemu-io", timed: DISCARD, check: IS_EMPTY },
];

/// The kernel discards in requests of about 1 GiB.
const DISCARD: &str = r#"step=$((SIZE < 1 << 30 ? SIZE : 1 << 30))
    seq -f "discard %.0f $step" 0 $step $((SIZE - step)) | qemu-io -f raw -d unmap -t writeback "$URL""#;
const IS_EMPTY: &str = r#"truncate -s "$SIZE" empty; qemu-img compare -f raw -F raw empty "$URL"; rm empty"#;

/// `$DIR` is an empty directory, and `$TREE` the input. A mount needs no `sync`, because its `close` is durable.
pub const FILES: [Script; 7] = [
    Script {
        name: "cp -a into a directory",
        program: "cp",
        timed: r#"cp -a "$TREE" "$DIR/cp"; sync -f "$DIR""#,
        check: "",
    },
    Script {
        name: "cp -a from a directory",
        program: "cp",
        timed: r#"cp -a "$DIR/cp" copy; sync -f copy"#,
        check: r#"diff -r "$TREE" copy; rm -r copy"#,
    },
    Script {
        name: "rsync -aS",
        program: "rsync",
        timed: r#"rsync -aS "$TREE/" "$DIR/rsync"; sync -f "$DIR""#,
        check: r#"diff -r "$TREE" "$DIR/rsync""#,
    },
    Script {
        name: "rsync -aS without changes",
        program: "rsync",
        timed: r#"rsync -aS "$TREE/" "$DIR/rsync""#,
        check: "",
    },
    Script {
        name: "git add and commit",
        program: "git",
        timed: r#"cd "$DIR/cp"; git init -q; git add .
            git -c user.name=bench -c user.email=bench@localhost -c gc.auto=0 commit -q -m all; sync -f ."#,
        check: r#"git -C "$DIR/cp" fsck --no-progress"#,
    },
    Script { name: "git status", program: "git", timed: r#"git -C "$DIR/cp" status"#, check: "" },
    Script {
        name: "rm -r",
        program: "rm",
        timed: r#"rm -rf "$DIR"/*; sync -f "$DIR""#,
        check: r#"test -z "$(ls "$DIR")""#,
    },
];

/// `s3:` is the service, and `$TREE` the input.
pub const OBJECTS: [Script; 4] = [
    Script {
        name: "rclone into a bucket",
        program: "rclone",
        timed: r#"rclone -q copy "$TREE" "s3:tools/$TREE""#,
        check: "",
    },
    Script {
        name: "rclone from a bucket",
        program: "rclone",
        timed: r#"rclone -q copy "s3:tools/$TREE" copy"#,
        check: r#"diff -r "$TREE" copy; rm -r copy"#,
    },
    // `rclone touch` of Debian 12 passes over the objects below a prefix.
    Script {
        name: "rclone with only new times",
        program: "rclone",
        timed: r#"find "$TREE" -type f -exec touch -t 202002150000 {} +; rclone -q copy "$TREE" "s3:tools/$TREE""#,
        check: r#"test "$(rclone -q lsf -R --files-only --format t "s3:tools/$TREE" | cut -c-7 | sort -u)" = 2020-02"#,
    },
    Script {
        name: "rclone delete",
        program: "rclone",
        timed: r#"rclone -q delete "s3:tools/$TREE""#,
        check: r#"test -z "$(rclone -q lsf -R --files-only s3:tools)""#,
    },
];
