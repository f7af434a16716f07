//! Gives git the credentials of an HTTP URL through its environment.
//!
//! Every account of the machine can see the arguments of a process, and git passes the URL on to
//! `git-remote-http` as an argument even if it has come from a setting. Git therefore gets the URL
//! without its user part, and a credential helper that answers only for the URL's server.

use std::process::Command;

use crate::sync::remotes::location::Login;

const USER_VARIABLE: &str = "CONSILIENCE_GIT_USER";
const PASSWORD_VARIABLE: &str = "CONSILIENCE_GIT_PASSWORD";
/// Stands in for the empty name in `https://:token@host`, because git sends no password without a
/// name. Hosts that accept that form ignore the name.
const ANY_USER: &str = "git";

/// Where git gets the password for a [`Login`].
#[derive(Clone, Copy)]
pub enum Password {
    /// From the URL. A missing password is empty, because the name may be a token.
    FromUrl,
    /// From the user's credential helpers or askpass program.
    FromUser,
}

/// Adds options to a `git` that has no subcommand yet. They must follow the user's settings.
pub fn configure(git: &mut Command, login: &Login, password: Password) {
    let section = format!("credential.{}", login.origin);
    let user = match login.user.as_str() {
        "" => ANY_USER,
        user => user,
    };
    git.env(USER_VARIABLE, user);

    match password {
        Password::FromUrl => {
            // `printf` is built into the shell, so its arguments are those of no process.
            let helper = format!(
                r#"!f() {{ [ "$1" != get ] || printf 'username=%s\npassword=%s\n' "${USER_VARIABLE}" "${PASSWORD_VARIABLE}"; }}; f"#
            );
            // The empty value disables the user's helpers, which would save the token.
            for value in ["", &helper] {
                git.arg("-c").arg(format!("{section}.helper={value}"));
            }
            git.env(PASSWORD_VARIABLE, login.password.as_deref().unwrap_or(""));
        }
        Password::FromUser => {
            git.arg(format!("--config-env={section}.username={USER_VARIABLE}"));
        }
    }
}
