//! A set of background tasks that end with their owner.

use tokio::task::JoinSet;

/// Aborts its tasks when dropped.
#[derive(Default)]
pub struct Tasks(JoinSet<()>);

impl Tasks {
    /// Creates a set with one task.
    pub fn with(task: impl Future<Output = ()> + Send + 'static) -> Self {
        let mut tasks = Self::default();
        tasks.spawn(task);
        tasks
    }

    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        // A finished task keeps its memory until it is joined.
        while self.0.try_join_next().is_some() {}
        self.0.spawn(task);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn finished_tasks_take_no_memory() {
        let mut tasks = Tasks::default();
        for _ in 0..1000 {
            let (sender, finished) = oneshot::channel::<()>();
            tasks.spawn(async { drop(sender) });
            assert!(finished.await.is_err());
        }
        assert!(tasks.0.len() < 10, "{} tasks", tasks.0.len());
    }
}
