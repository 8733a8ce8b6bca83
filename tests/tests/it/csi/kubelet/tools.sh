#!/bin/bash
# Makes `tools.tar`, the image `tools:test`, in the current directory. It serves as the pause container, as the pods of
# the user, and as the sidecars. Of those, the provisioner and the registrar relay their sockets to `sidecars.rs`.
set -euo pipefail
mkdir -p tools/root/{bin,etc,tmp}
cd tools
programs=("$(command -v busybox)" "$(command -v socat)")
{ ldd "${programs[@]}" 2>/dev/null || true; } | grep -Po '\s\K/\S+' | sort -u | xargs cp --dereference --parents -t root
cp "${programs[@]}" root/bin
for name in $(busybox --list); do [ -e "root/bin/$name" ] || ln -s busybox "root/bin/$name"; done
cat >root/start <<'END'
#!/bin/sh
for argument; do
  case $argument in
    --csi-address=*) socket=${argument#*=} ;;
    --extra-create-metadata) exec socat TCP-LISTEN:9000,fork "UNIX-CONNECT:$socket" ;;
    --kubelet-registration-path=*)
      # The kubelet does not try again if the plug-in is not there yet.
      until [ -S "$socket" ]; do sleep 2; done
      exec socat UNIX-LISTEN:/registration/csi.cairn-reg.sock,fork TCP:10.0.2.2:9001 ;;
  esac
done
exec sleep 86400
END
chmod -R a+rX root
chmod a+x root/start
tar -cf layer.tar -C root .
cat >config.json <<END
{"architecture": "amd64", "os": "linux", "config": {"Entrypoint": ["/start"], "Env": ["PATH=/bin"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <layer.tar | cut -c -64)"]}}
END
echo '[{"Config": "config.json", "RepoTags": ["tools:test"], "Layers": ["layer.tar"]}]' >manifest.json
tar -cf ../tools.tar manifest.json config.json layer.tar
