//! Verifies a password with Linux-PAM 1.4 or later.
//!
//! The safe wrappers on crates.io lack `pam_start_confdir`, which keeps a node below another root away from its host's
//! configuration. The library is loaded on use, so that only the worker process of a login maps it and its modules.
//!
//! Sources: `pam_start(3)`, `pam_conv(3)`, `pam_fail_delay(3)`.

#![expect(unsafe_code, reason = "libpam has a C interface")]

use std::{
    error::Error,
    ffi::{CStr, CString, c_char, c_int, c_uint, c_void},
    os::unix::ffi::OsStrExt as _,
    path::Path,
    ptr, slice,
};

use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW};
use nix::libc::{calloc, strdup};

const SUCCESS: c_int = 0;
const CONV_ERR: c_int = 19;
const PROMPT_ECHO_OFF: c_int = 1;
const ERROR_MSG: c_int = 3;
const TEXT_INFO: c_int = 4;
const RHOST: c_int = 4;
const FAIL_DELAY: c_int = 10;
const DISALLOW_NULL_AUTHTOK: c_int = 1;

#[repr(C)]
struct Message {
    style: c_int,
    text: *const c_char,
}

#[repr(C)]
struct Response {
    text: *mut c_char,
    code: c_int,
}

#[repr(C)]
struct Conversation {
    respond: unsafe extern "C" fn(c_int, *const &Message, *mut *mut Response, *const c_char) -> c_int,
    password: *const c_char,
}

type Handle = *mut c_void;
type Start = unsafe extern "C" fn(
    *const c_char,
    *const c_char,
    *const Conversation,
    *const c_char,
    *mut Handle,
) -> c_int;
type SetItem = unsafe extern "C" fn(Handle, c_int, *const c_void) -> c_int;
type Step = unsafe extern "C" fn(Handle, c_int) -> c_int;
type Describe = unsafe extern "C" fn(Handle, c_int) -> *const c_char;

/// Responds to each hidden prompt with the password. Any other prompt fails.
unsafe extern "C" fn respond(
    count: c_int,
    messages: *const &Message,
    responses: *mut *mut Response,
    password: *const c_char,
) -> c_int {
    let Ok(count @ 1..) = usize::try_from(count) else { return CONV_ERR };
    // SAFETY: Linux-PAM passes `count` pointers to messages.
    let messages = unsafe { slice::from_raw_parts(messages, count) };
    let is_known = |message: &&Message| matches!(message.style, PROMPT_ECHO_OFF | ERROR_MSG | TEXT_INFO);
    if responses.is_null() || !messages.iter().all(is_known) {
        return CONV_ERR;
    }
    // SAFETY: the array has `count` zeroed entries, and `password` outlives the transaction. The module frees the copies.
    unsafe {
        let array = calloc(count, size_of::<Response>()).cast::<Response>();
        if array.is_null() {
            return CONV_ERR;
        }
        for index in (0..count).filter(|index| messages[*index].style == PROMPT_ECHO_OFF) {
            (*array.add(index)).text = strdup(password);
        }
        *responses = array;
    }
    SUCCESS
}

/// The caller delays a failure, without keeping a process for that.
extern "C" fn skip_delay(_status: c_int, _microseconds: c_uint, _data: *mut c_void) {}

/// Runs the `auth` and `account` stacks of a service, whose file is in `directory` or else in the host's directories. The inner
/// error is PAM's cause for a rejection. Blocks for as long as a module does.
///
/// # Errors
/// If libpam cannot be loaded or started, or an argument contains NUL.
pub fn verify(
    service: &str,
    directory: Option<&Path>,
    user: &str,
    password: &str,
    remote_host: &str,
) -> Result<Result<(), String>, Box<dyn Error>> {
    let (service, user) = (CString::new(service)?, CString::new(user)?);
    let (password, remote_host) = (CString::new(password)?, CString::new(remote_host)?);
    let directory = directory.map(|path| CString::new(path.as_os_str().as_bytes())).transpose()?;
    let directory = directory.as_deref().map_or(ptr::null(), CStr::as_ptr);
    let conversation = Conversation { respond, password: password.as_ptr() };
    // SAFETY: the signatures are those of <security/pam_appl.h>. The library, the strings and the conversation outlive the
    // handle, which is used only between a successful start and `pam_end`.
    unsafe {
        let library = Library::open(Some("libpam.so.0"), RTLD_NOW | RTLD_GLOBAL)?;
        let start = library.get::<Start>(b"pam_start_confdir")?;
        let set_item = library.get::<SetItem>(b"pam_set_item")?;
        let steps = [library.get::<Step>(b"pam_authenticate")?, library.get::<Step>(b"pam_acct_mgmt")?];
        let (describe, end) = (library.get::<Describe>(b"pam_strerror")?, library.get::<Step>(b"pam_end")?);
        let mut handle = ptr::null_mut();
        let mut status =
            start(service.as_ptr(), user.as_ptr(), &raw const conversation, directory, &raw mut handle);
        if status != SUCCESS {
            return Err(format!("pam_start failed with status {status}; check /etc/pam.d").into());
        }
        set_item(handle, FAIL_DELAY, skip_delay as *const c_void);
        status = set_item(handle, RHOST, remote_host.as_ptr().cast());
        for step in steps {
            if status == SUCCESS {
                status = step(handle, DISALLOW_NULL_AUTHTOK);
            }
        }
        let cause = CStr::from_ptr(describe(handle, status)).to_string_lossy().into_owned();
        end(handle, status);
        Ok(if status == SUCCESS { Ok(()) } else { Err(cause) })
    }
}
