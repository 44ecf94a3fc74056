# The rpm packages, which deploy/rpm/build makes from the Debian packages. This file lists no files, and its scriptlets run the
# scripts of the Debian packages with the arguments that dpkg would give them.
#
# A scriptlet's argument is the number of versions that will be installed afterwards. In an upgrade, the old version's preun and
# postun run after the new version's post, so they must undo nothing then.

# The files must stay exactly as they are in the Debian packages.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

# The same files must give the same packages on any machine and at any time.
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global _binary_payload w3.zstdio

Name: ppswitch
Version: %{package_version}
Release: 1
Summary: A clustered mail relay
License: MIT OR Apache-2.0
# rpmbuild adds the libraries, with the versions of glibc that the programs need. Of two names, the second is that of SUSE.
Requires: coreutils, sed
Requires(post): coreutils, grep, /usr/bin/getent, (shadow-utils or shadow)
Recommends: (iproute or iproute2), logrotate

%description
A cluster of identical nodes that relays the mail of a large organisation.

%package sendmail
Summary: The sendmail program of ppswitch
Requires(post): coreutils, (alternatives or update-alternatives)
Requires(preun): (alternatives or update-alternatives)
Provides: MTA, server(smtp), smtpdaemon, smtp_daemon
# The mail servers of SUSE have this name. They own /usr/sbin/sendmail, instead of sharing it through alternatives.
Conflicts: smtp_daemon

%description sendmail
Hands the mail of cron, PHP and other programs to a ppswitch cluster.

%install
cp -a %{_sourcedir}/ppswitch/. %{_sourcedir}/ppswitch-sendmail/. %{buildroot}

%files -f %{_sourcedir}/ppswitch.files

%files sendmail -f %{_sourcedir}/ppswitch-sendmail.files

%post
# rpm does not name the earlier version. The script needs it only for versions that had no rpm.
if [ "$1" = 1 ]; then set -- configure; else set -- configure %{version}; fi
%include deploy/debian/postinst

%preun
[ "$1" = 0 ] || exit 0
# rpm has no purge, which would delete the links later.
systemctl --no-reload disable %{units} 2>/dev/null || true
set -- remove
%include deploy/debian/prerm

%postun
[ "$1" = 0 ] || exit 0
set -- remove
%include deploy/debian/postrm

%post sendmail
set -e
(
set -- configure
%include deploy/sendmail/postinst
)
# The names are those that Postfix and Sendmail use on Fedora and RHEL, and the priority is higher than theirs.
program=/usr/lib/ppswitch-sendmail/sendmail
update-alternatives --install /usr/sbin/sendmail mta $program 100 \
    --slave /usr/lib/sendmail mta-sendmail $program \
    --slave /usr/bin/mailq mta-mailq $program \
    --slave /usr/bin/newaliases mta-newaliases $program
# Mail that waits would never leave without the service. In the Debian package, cargo-deb writes these steps.
if [ "$1" = 1 ] && command -v systemctl >/dev/null; then
    systemctl --no-reload enable ppswitch-sendmail.service || true
fi
if [ -d /run/systemd/system ]; then
    if [ "$1" = 1 ]; then action=start; else action=try-restart; fi
    systemctl daemon-reload || true
    systemctl $action ppswitch-sendmail.service || true
fi

%preun sendmail
[ "$1" = 0 ] || exit 0
systemctl --no-reload disable ppswitch-sendmail.service 2>/dev/null || true
[ ! -d /run/systemd/system ] || systemctl stop ppswitch-sendmail.service || true
update-alternatives --remove mta /usr/lib/ppswitch-sendmail/sendmail || true

%postun sendmail
[ "$1" = 0 ] || exit 0
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true
