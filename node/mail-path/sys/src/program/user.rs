//! Users that programs run as.

use std::path::Path;

use crate::files;

/// Largest user database of this machine that is read, to look up the `user` of a `pipe` transport.
const PASSWD_BYTES_MAX: u64 = 16 * 1024 * 1024;

const ROOT: u32 = 0;

/// Why a program cannot run as its user. The text tells an administrator what to change.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UserError {
    #[error("no user is set, and programs run as root only with user=\"root\"")]
    ImplicitRoot,
    #[error("no user {0:?} in /etc/passwd; create it, or use UID:GID")]
    Unknown(String),
    #[error(
        "running it as {name} (user {uid}) requires root or a runner; start ppswd with the \
         systemd units of the package, or remove `user`"
    )]
    NotPermitted { name: String, uid: u32 },
}

/// A user of this machine.
#[derive(Debug, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub home: String,
    pub uid: u32,
    pub gid: u32,
}

impl User {
    /// Finds a user by `NAME` or `UID:GID`. The default is `own_uid`, the uid of the node. An error
    /// says what an administrator must change.
    pub fn find(wanted: Option<&str>, own_uid: u32) -> Result<Self, String> {
        let path = Path::new("/etc/passwd");
        // Without the file, numbers still work.
        let passwd = files::read(path, PASSWD_BYTES_MAX).unwrap_or_default();
        Self::find_in_passwd(wanted, own_uid, &String::from_utf8_lossy(&passwd))
            .map_err(|e| e.to_string())
    }

    fn find_in_passwd(wanted: Option<&str>, own_uid: u32, passwd: &str) -> Result<Self, UserError> {
        let Some(wanted) = wanted else {
            if own_uid == ROOT {
                return Err(UserError::ImplicitRoot);
            }
            return Ok(Self::by_uid(own_uid, passwd));
        };

        if let Some((uid, gid)) = wanted.split_once(':')
            && let Some(uid) = parse_id(uid)
            && let Some(gid) = parse_id(gid)
        {
            return Ok(Self { gid, ..Self::by_uid(uid, passwd) });
        }
        let user = passwd.lines().filter_map(parse_entry).find(|user| user.name == wanted);
        user.ok_or_else(|| UserError::Unknown(wanted.to_owned()))
    }

    /// Looks up a user by number. One that is not listed has neither a name nor a home.
    fn by_uid(uid: u32, passwd: &str) -> Self {
        let user = passwd.lines().filter_map(parse_entry).find(|user| user.uid == uid);
        user.unwrap_or_else(|| Self { name: String::new(), home: String::new(), uid, gid: uid })
    }

    /// Returns the uid and gid to which a process of `own_uid` has to change, if any.
    pub(super) fn ids_to_switch_to(&self, own_uid: u32) -> Result<Option<(u32, u32)>, UserError> {
        if self.uid != own_uid && own_uid != ROOT {
            return Err(UserError::NotPermitted { name: self.name.clone(), uid: self.uid });
        }
        // Only root can change the group, too.
        let must_switch = self.uid != own_uid || (own_uid == ROOT && self.gid != ROOT);
        Ok(if must_switch { Some((self.uid, self.gid)) } else { None })
    }
}

/// Parses a user or group id. The highest number is refused, because the kernel takes it to mean
/// "leave the id unchanged".
fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

/// Parses a line of passwd(5): `name:password:uid:gid:comment:home:shell`.
fn parse_entry(line: &str) -> Option<User> {
    let mut fields = line.split(':');
    let name = fields.next()?.to_owned();
    let uid = parse_id(fields.nth(1)?)?;
    let gid = parse_id(fields.next()?)?;
    let home = fields.nth(1)?.to_owned();
    Some(User { name, home, uid, gid })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str =
        "root:x:0:0:root:/root:/bin/sh\nbroken\nlist:x:38:39:Lists:/var/list:/bin/false\n";

    #[test]
    fn users_are_found_and_root_is_never_the_default() {
        let user = |wanted, own_uid| User::find_in_passwd(wanted, own_uid, PASSWD);
        let list = |gid| User { name: "list".into(), home: "/var/list".into(), uid: 38, gid };
        assert_eq!(user(Some("list"), 0), Ok(list(39)));
        assert_eq!(user(Some("38:1"), 0), Ok(list(1)));
        assert_eq!(user(None, 38), Ok(list(39)));
        assert!(user(None, 0).is_err() && user(Some("4294967295:1"), 0).is_err());
        assert!(user(Some("nobody"), 0).unwrap_err().to_string().contains("no user \"nobody\""));
    }

    #[test]
    fn only_root_changes_the_user() {
        let change = |wanted, own_uid| {
            User::find_in_passwd(Some(wanted), own_uid, PASSWD)?.ids_to_switch_to(own_uid)
        };
        assert_eq!(change("list", 0), Ok(Some((38, 39))));
        assert_eq!(change("list", 38), Ok(None));
        assert_eq!(change("7:8", 0), Ok(Some((7, 8))));
        assert_eq!(change("0:8", 0), Ok(Some((0, 8))));
        assert_eq!(change("root", 0), Ok(None));
        assert!(change("list", 5).is_err());
    }
}
