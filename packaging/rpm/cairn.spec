# `cargo xtask package` defines cairn_version, cairn_scripts, and cairn_tree: a directory with the files in their places.
# They are stripped and compressed already.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none

Name: cairn
Version: %{cairn_version}
Release: 1
Summary: Software-defined storage for block volumes and files
License: Apache-2.0
Recommends: fuse3

%description
Cairn joins the disks of ordinary servers into one replicated pool. This
package has the servers, the command line, the FUSE mount, the gateways
and their systemd units. It enables nothing, and starts no server.

%package debuginfo
Summary: Symbols of the cairn executable
Requires: cairn = %{version}-%{release}
AutoReqProv: no

%description debuginfo
With these symbols, backtraces, debuggers and profilers name functions.

%install
cp -a "%{cairn_tree}/." "%{buildroot}"

# The scripts are those of the Debian package.
%post -f %{cairn_scripts}/postinst

%preun
if [ "$1" = 0 ]; then set -- remove; else exit 0; fi
%include %{cairn_scripts}/prerm

%postun
if [ -d /run/systemd/system ]; then systemctl daemon-reload || :; fi

%files
%defattr(-,root,root,-)
%dir /etc/cairn
%config(noreplace) /etc/needrestart/conf.d/cairn.conf
%dir /var/lib/cairn
/usr/bin/cairn
/usr/sbin/mount.fuse.cairn
/usr/sbin/mount.fuseblk.cairn
/usr/sbin/umount.fuse.cairn
/usr/sbin/umount.fuseblk.cairn
/usr/lib/systemd/system/cairn-*
/usr/lib/udev/rules.d/61-cairn-guest.rules
/usr/share/bash-completion/completions/cairn
/usr/share/cairn
/usr/share/fish/vendor_completions.d/cairn.fish
/usr/share/zsh/site-functions/_cairn
%doc /usr/share/doc/cairn
%doc /usr/share/man/man1/cairn*
%license /usr/share/licenses/cairn

%files debuginfo
%defattr(-,root,root,-)
/usr/lib/debug/usr/bin/cairn.debug
