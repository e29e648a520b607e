//! Estimates the memory of a process tree from cheap counters.
//!
//! The sum of the processes' sizes counts a page once for each fork that shares it, and misses the copying of such a
//! page. So the estimate starts from an exact measurement, and adds the most that each process can have gained since.

use ringway_os::sys::ProcessSample;

#[derive(Clone, Debug, Default)]
pub(super) struct Estimate {
    pub(super) processes: Vec<ProcessSample>,
    /// The memory of the processes.
    pub(super) size: u64,
    /// The size of the shared-memory files that the processes hold open.
    pub(super) open_files: u64,
    /// Whether `size` may be too high.
    pub(super) is_rough: bool,
}

impl Estimate {
    pub(super) fn update(&mut self, processes: Vec<ProcessSample>) {
        let gain: u64 = processes.iter().map(|process| self.gain_max(process, &processes)).sum();
        let sizes = processes.iter().map(|process| process.memory);
        let (largest, sum) = (sizes.clone().max().unwrap_or(0), sizes.sum());

        let has_changed = gain > 0 || sum != self.sum(|process| process.memory);
        self.size = (self.size + gain).clamp(largest, sum);
        // An error of a thirty-second is not worth a measurement. This covers a server behind a shell.
        self.is_rough = (self.is_rough || has_changed) && self.size - largest > largest / 32;
        self.processes = processes;
    }

    /// Applies a measurement that began when the estimate was `estimated`.
    pub(super) fn correct(&mut self, estimated: u64, measured: u64) {
        self.is_rough &= self.size != estimated;
        self.size = measured + self.size.saturating_sub(estimated);
    }

    /// Adds the open files to the processes. Mapped shared memory is taken to be those files, so no page counts twice.
    pub(super) fn total(&self) -> u64 {
        self.size + self.open_files.saturating_sub(self.sum(|process| process.mapped_shared))
    }

    pub(super) fn sum<T: std::iter::Sum>(&self, counter: fn(&ProcessSample) -> T) -> T {
        self.processes.iter().map(counter).sum()
    }

    /// Returns the total of the writes that the processes disclose.
    pub(super) fn known_writes(&self) -> u64 {
        self.sum(|process| process.written.unwrap_or(0))
    }

    /// Counts the processes, except zombies.
    pub(super) fn live_processes(&self) -> usize {
        self.processes.iter().filter(|process| process.memory > 0).count()
    }

    /// Returns a lower bound of the memory that is not in swap.
    pub(super) fn resident_min(&self) -> u64 {
        self.processes.iter().map(|process| process.memory - process.swapped).max().unwrap_or(0)
    }

    fn gain_max(&self, process: &ProcessSample, all: &[ProcessSample]) -> u64 {
        let is_same =
            |known: &&ProcessSample| (known.pid, known.forked_from) == (process.pid, process.forked_from);
        let (memory, faulted) = match self.processes.iter().find(is_same) {
            Some(known) => (known.memory, known.faulted),
            None => {
                let parent = all.iter().find(|other| Some(other.pid) == process.forked_from);
                (parent.map_or(0, |parent| parent.memory), 0)
            }
        };
        let copied = process.faulted.saturating_sub(faulted).min(process.memory);
        process.memory.saturating_sub(memory).max(copied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: i32, memory: u64, faulted: u64) -> ProcessSample {
        ProcessSample { pid, forked_from: (pid > 1).then_some(1), memory, faulted, ..Default::default() }
    }

    #[test]
    fn single_process_is_exact() {
        let mut estimate = Estimate::default();
        for (memory, faulted) in [(100, 100), (30, 900), (500, 901)] {
            estimate.update(vec![process(1, memory, faulted)]);
            assert_eq!((estimate.size, estimate.is_rough), (memory, false));
        }
    }

    #[test]
    fn open_files_count_once() {
        for (open_files, total) in [(0, 100), (30, 100), (80, 150)] {
            let mut estimate = Estimate { open_files, ..Estimate::default() };
            estimate.update(vec![ProcessSample { mapped_shared: 30, ..process(1, 100, 100) }]);
            assert_eq!(estimate.total(), total);
        }
    }

    #[test]
    fn forks_count_what_they_copy() {
        let tree = |copied| vec![process(1, 100, 100), process(2, 100, copied), process(3, 100, copied)];
        let mut estimate = Estimate::default();
        estimate.update(tree(1));
        assert_eq!(estimate.size, 102);
        estimate.update(tree(40));
        assert_eq!((estimate.size, estimate.is_rough), (180, true));

        estimate.correct(180, 120);
        estimate.update(tree(40));
        assert_eq!((estimate.size, estimate.is_rough), (120, false));
    }
}
