//! Tasks: futures that belong to a program on a node, and are polled in a fixed order on every tick.
//!
//! A task ends with its program, and is not polled while that is paused. So a procedure that is written as an `async fn` can be
//! interrupted at every `await`.

use std::{
    cell::RefCell,
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use super::{
    host::Program,
    world::{Host, World},
};

/// The result of a call or operation; the error is its message.
pub(super) type Result<T = ()> = std::result::Result<T, String>;

/// A future and its owner.
pub(super) struct Task {
    /// The node, the program and its life. Users and faults have none, so they outlive every crash.
    owner: Option<(usize, Program, u32)>,
    future: Pin<Box<dyn Future<Output = ()>>>,
}

impl Task {
    /// Polls the task unless it is paused; false once it has ended.
    pub(super) fn poll(&mut self, world: &RefCell<World>) -> bool {
        if let Some((node, program, life)) = self.owner {
            let process = world.borrow().hosts[node].programs[program as usize];
            if process.life != life || process.is_paused {
                return process.life == life;
            }
        }
        self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }
}

/// A task's access to the world, from one node.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) world: Rc<RefCell<World>>,
    pub(super) index: usize,
}

/// The name of a node.
pub(super) fn name(index: usize) -> String {
    format!("hp{}", index + 1)
}

/// The inverse of [`name`].
pub(super) fn index(name: &str) -> usize {
    name.strip_prefix("hp").and_then(|number| number.parse::<usize>().ok()).expect("a node of the run") - 1
}

/// The result of a task, once it has one.
pub(super) struct Pending<T>(Rc<RefCell<Option<T>>>);

impl<T> Pending<T> {
    /// Takes the result; an error if the task has died without one.
    pub(super) fn take(&self) -> Option<Result<T>> {
        let is_dead = Rc::strong_count(&self.0) == 1;
        self.0.take().map(Ok).or_else(|| is_dead.then(|| Err("the daemon has exited".to_owned())))
    }
}

impl Node {
    pub(super) fn name(&self) -> String {
        name(self.index)
    }

    /// The same access from another node.
    pub(super) fn at(&self, index: usize) -> Self {
        Self { world: self.world.clone(), index }
    }

    pub(super) fn with<T>(&self, act: impl FnOnce(&mut World) -> T) -> T {
        act(&mut self.world.borrow_mut())
    }

    pub(super) fn host<T>(&self, act: impl FnOnce(&mut Host) -> T) -> T {
        self.with(|world| act(&mut world.hosts[self.index]))
    }

    /// The node's monotonic clock.
    pub(super) fn clock(&self) -> Duration {
        self.with(|world| world.clock(self.index))
    }

    pub(super) fn note(&self, line: &str) {
        self.with(|world| world.note(self.index, line));
    }

    /// Runs a task in a program of this node, which must be running.
    pub(super) fn spawn<T: 'static>(
        &self,
        program: Program,
        future: impl Future<Output = T> + 'static,
    ) -> Pending<T> {
        let slot = Rc::new(RefCell::new(None));
        let result = Pending(slot.clone());
        let owner = Some((self.index, program, self.host(|host| host.programs[program as usize].life)));
        let future = Box::pin(async move { _ = slot.replace(Some(future.await)) });
        self.with(|world| world.spawned.push(Task { owner, future }));
        result
    }

    /// Runs a task that no fault ends.
    pub(super) fn spawn_outside(&self, future: impl Future<Output = ()> + 'static) {
        self.with(|world| world.spawned.push(Task { owner: None, future: Box::pin(future) }));
    }

    /// Waits until `look` returns a value.
    pub(super) async fn until<T>(&self, mut look: impl FnMut(&mut World) -> Option<T>) -> T {
        poll_fn(|_| self.with(&mut look).map_or(Poll::Pending, Poll::Ready)).await
    }

    /// The same for at most `timeout`.
    pub(super) async fn within<T>(
        &self,
        timeout: Duration,
        mut look: impl FnMut(&mut World) -> Option<T>,
    ) -> Option<T> {
        let end = self.with(|world| world.now()) + timeout;
        self.until(|world| look(world).map(Some).or_else(|| (world.now() >= end).then_some(None))).await
    }

    pub(super) async fn sleep(&self, span: Duration) {
        self.within(span, |_| None::<()>).await;
    }

    /// Sleeps for a random number of milliseconds.
    pub(super) async fn work(&self, least: u64, most: u64) {
        self.sleep(Duration::from_millis(self.with(|world| world.rng.between(least, most)))).await;
    }

    /// Waits for the next tick.
    pub(super) async fn tick(&self) {
        self.sleep(Duration::from_nanos(1)).await;
    }

    /// Marks a step at which a fault may strike before the task continues.
    pub(super) async fn step(&self, step: String) {
        self.with(|world| world.step(step));
        self.tick().await;
    }

    /// An RPC to a program of any node. The handler continues when the caller dies or gives up.
    pub(super) async fn call<T: 'static>(
        &self,
        to: usize,
        program: Program,
        timeout: Duration,
        handler: impl AsyncFnOnce(Self) -> Result<T> + 'static,
    ) -> Result<T> {
        let unreachable = || Err(format!("{program:?} on '{}' is unreachable", name(to)));
        let reaches = |world: &mut World| world.connects(self.index, to) && world.hosts[to].runs(program);
        if !self.with(reaches) {
            return unreachable();
        }
        let callee = self.at(to);
        let pending = self.at(to).spawn(program, async move { handler(callee).await });
        let result = self
            .within(timeout, |world| if reaches(world) { pending.take() } else { Some(Ok(unreachable())) });
        result.await.unwrap_or_else(|| Err("the call timed out".to_owned()))?
    }
}
