//! A process that has reached its limit on threads keeps serving.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::task::{Context, Poll, Waker};

use consilience::{Observation, Store, unblock};
use rustix::process::{Resource, Rlimit, getuid, setrlimit};

use crate::support::child;

/// Enough for several pages, and for a scan on all cores.
const PATTERNS: u16 = 3000;

#[test]
fn work_for_which_no_thread_can_start_runs_on_the_calling_one() {
    if child::input().is_none() {
        // The limit does not apply to root, and another user may not reach the path of the tests.
        let original = child::command("");
        let mut command = Command::new("/proc/self/exe");
        let variables = original.get_envs();
        command.args(original.get_args());
        command.envs(variables.map(|(name, value)| (name, value.unwrap())));
        if getuid().is_root() {
            command.uid(54_321);
        }
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        return;
    }

    let directory = tempfile::tempdir().unwrap();
    let space = Store::open(directory.path()).unwrap().space("s").unwrap();
    let observation = |number: u16| {
        let pattern = Observation::new(number.to_string()).text("tea ".repeat(200));
        pattern.vector(&[f32::from(number), 1.0])
    };
    space.observe_all((0..PATTERNS).map(observation)).unwrap();
    let (current, maximum) = (Some(1), Some(1));
    setrlimit(Resource::Nproc, Rlimit { current, maximum }).unwrap();
    std::thread::Builder::new().spawn(|| ()).unwrap_err();

    let counts = [
        space.iter().map(Result::unwrap).count(),
        space.query().text("tea").ids().unwrap().len(),
        space.query().vector(&[1.0, 0.0]).ids().unwrap().len(),
        space.inspect().embeddings(2).unwrap().ids.len(),
    ];
    assert_eq!(counts, [usize::from(PATTERNS); 4]);
    space.current_beliefs().unwrap();
    let polled = Box::pin(unblock(|| 7))
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()));
    assert_eq!(polled, Poll::Ready(7));
}
