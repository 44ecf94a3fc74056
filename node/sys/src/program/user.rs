//! Users that programs run as.

use std::path::Path;

use crate::files;

/// Largest user database of this machine that is read, to look up the `user` of a `pipe` transport.
const PASSWD_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// A user of this machine.
#[derive(Debug, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub home: String,
    pub uid: u32,
    pub gid: u32,
}

impl User {
    /// Finds a user by `NAME` or `UID:GID`; without either, the node's user `own`. An error says what
    /// an administrator must change.
    pub fn find(wanted: Option<&str>, own: u32) -> Result<Self, String> {
        let path = Path::new("/etc/passwd");
        // Without the file, numbers still work.
        let passwd = files::read(path, PASSWD_BYTES_MAX).unwrap_or_default();
        Self::choose(wanted, own, &String::from_utf8_lossy(&passwd))
    }

    fn choose(wanted: Option<&str>, own: u32, passwd: &str) -> Result<Self, String> {
        let find = |test: &dyn Fn(&Self) -> bool| passwd.lines().filter_map(entry).find(test);
        let by_number = |uid| {
            let nameless = || Self { name: String::new(), home: String::new(), uid, gid: uid };
            find(&|user| user.uid == uid).unwrap_or_else(nameless)
        };
        let Some(wanted) = wanted else {
            if own == 0 {
                return Err(
                    "no user is set, and programs run as root only with user=\"root\"".to_owned()
                );
            }
            return Ok(by_number(own));
        };
        let numbers = wanted.split_once(':');
        match numbers.and_then(|(uid, gid)| Some((id(uid)?, id(gid)?))) {
            Some((uid, gid)) => Ok(Self { gid, ..by_number(uid) }),
            None => find(&|user| user.name == wanted).ok_or_else(|| {
                format!("no user {wanted:?} in /etc/passwd; create it, or use UID:GID")
            }),
        }
    }

    /// Returns the user and group to which a process of `own` has to change, if any.
    pub(super) fn change_from(&self, own: u32) -> Result<Option<(u32, u32)>, String> {
        if self.uid != own && own != 0 {
            let Self { name, uid, .. } = self;
            return Err(format!(
                "running it as {name} (user {uid}) requires root or a runner; start ppswd with the \
                 systemd units of the package, or remove `user`"
            ));
        }
        // Only root can change the group, too.
        let changes = self.uid != own || (own == 0 && self.gid != 0);
        Ok(changes.then_some((self.uid, self.gid)))
    }
}

/// To the kernel, the highest number means that the id stays as it is.
fn id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

fn entry(line: &str) -> Option<User> {
    let mut fields = line.split(':');
    let name = fields.next()?.to_owned();
    let uid = id(fields.nth(1)?)?;
    let gid = id(fields.next()?)?;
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
        let user = |wanted, own| User::choose(wanted, own, PASSWD);
        let list = |gid| User { name: "list".into(), home: "/var/list".into(), uid: 38, gid };
        assert_eq!(user(Some("list"), 0), Ok(list(39)));
        assert_eq!(user(Some("38:1"), 0), Ok(list(1)));
        assert_eq!(user(None, 38), Ok(list(39)));
        assert!(user(None, 0).is_err() && user(Some("4294967295:1"), 0).is_err());
        assert!(user(Some("nobody"), 0).unwrap_err().contains("no user \"nobody\""));
    }

    #[test]
    fn only_root_changes_the_user() {
        let change = |wanted, own| User::choose(Some(wanted), own, PASSWD)?.change_from(own);
        assert_eq!(change("list", 0), Ok(Some((38, 39))));
        assert_eq!(change("list", 38), Ok(None));
        assert_eq!(change("7:8", 0), Ok(Some((7, 8))));
        assert_eq!(change("0:8", 0), Ok(Some((0, 8))));
        assert_eq!(change("root", 0), Ok(None));
        assert!(change("list", 5).is_err());
    }
}
