//! A seeded input mutator: flips, removes, inserts, duplicates and splices bytes, inserts format tokens, and builds
//! deep or wide inputs.

use std::ops::Range;

use ringway_chaos::dice::SeededRng;

/// Maximum number of mutations per input.
const CHANGES_MAX: usize = 6;
/// Bytes added to a deep or wide input: enough to overflow a stack or to make quadratic work take seconds.
const GROWTH: usize = 128 * 1024;

pub(crate) struct Mutator<'a> {
    rng: SeededRng,
    inputs: &'a [Vec<u8>],
    tokens: &'a [&'a str],
    len_max: usize,
}

impl<'a> Mutator<'a> {
    pub(crate) fn new(seed: u64, inputs: &'a [Vec<u8>], tokens: &'a [&'a str], len_max: usize) -> Self {
        assert!(!inputs.is_empty() && !tokens.is_empty(), "the corpus and the tokens must not be empty");
        Self { rng: SeededRng::new(seed), inputs, tokens, len_max }
    }

    pub(crate) fn next(&mut self) -> Vec<u8> {
        let mut input = self.inputs[self.rng.below(self.inputs.len())].clone();
        for _ in 0..=self.rng.below(CHANGES_MAX) {
            self.mutate(&mut input);
        }
        input.truncate(self.len_max);
        input
    }

    /// Returns an input with `token` repeated many times.
    pub(crate) fn with_repeated_token(&mut self, token: &str) -> Vec<u8> {
        let input = self.pick(self.inputs);
        let at = *self.pick(&boundaries(input));
        [&input[..at], &token.as_bytes().repeat(GROWTH / token.len()), &input[at..]].concat()
    }

    /// Returns an input with one slice, usually a list element, repeated many times. Half the time the copies are
    /// numbered to make keys and ids distinct.
    pub(crate) fn wide(&mut self) -> Vec<u8> {
        let input = self.pick(self.inputs);
        let bounds = boundaries(input);
        let groups = groups(input);
        let (start, unit) = if !groups.is_empty() && self.rng.below(2) == 0 {
            let group = self.pick(&groups);
            (group.start + 1, [&input[group.start + 1..group.end - 1], b","].concat())
        } else {
            let first = self.rng.below(bounds.len() - 1);
            let last = (first + 1 + self.rng.below(3)).min(bounds.len() - 1);
            (bounds[first], input[bounds[first]..bounds[last]].to_vec())
        };
        let word = unit.iter().position(u8::is_ascii_alphanumeric).filter(|_| self.rng.below(2) == 0);
        let (before, after) = unit.split_at(word.map_or(0, |at| at + 1));
        let mut grown = input[..start].to_vec();
        while !unit.is_empty() && grown.len() < start + GROWTH {
            let number = word.map(|_| grown.len().to_string()).unwrap_or_default();
            grown.extend([before, number.as_bytes(), after].concat());
        }
        [&grown, &input[start..]].concat()
    }

    /// Returns a deeply nested input by repeating the text around a bracketed group, or `[` and `]`. Valid JSON stays
    /// valid.
    pub(crate) fn deep(&mut self) -> Vec<u8> {
        let input = self.pick(self.inputs);
        let groups = groups(input);
        let inner = if groups.is_empty() { 0..input.len() } else { self.pick(&groups).clone() };
        let outer = groups.iter().find(|outer| outer.start < inner.start && inner.end < outer.end);
        let (open, close) = match outer.filter(|_| self.rng.below(3) > 0) {
            Some(outer) => (&input[outer.start..inner.start], &input[inner.end..outer.end]),
            None => (&b"["[..], &b"]"[..]),
        };
        let depth = GROWTH / (open.len() + close.len());
        [
            &input[..inner.start],
            &open.repeat(depth),
            &input[inner.clone()],
            &close.repeat(depth),
            &input[inner.end..],
        ]
        .concat()
    }

    fn pick<'b, T>(&mut self, items: &'b [T]) -> &'b T {
        &items[self.rng.below(items.len())]
    }

    fn mutate(&mut self, input: &mut Vec<u8>) {
        let at = self.rng.below(input.len() + 1);
        let len = self.rng.below(16.min(input.len() - at) + 1);
        match self.rng.below(8) {
            0 => input.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << (self.rng.next_u64() % 8)),
            1 => input.iter_mut().skip(at).take(1).for_each(|byte| *byte = self.rng.next_u64() as u8),
            2 => drop(input.drain(at..at + len)),
            3 => {
                let doubled = input[at..at + len].to_vec();
                let to = self.rng.below(input.len() + 1);
                input.splice(to..to, doubled);
            }
            4 => input.insert(at, self.rng.next_u64() as u8),
            5 => {
                // Splice in the tail of another input.
                let other = &self.inputs[self.rng.below(self.inputs.len())];
                let from = self.rng.below(other.len() + 1);
                input.truncate(at);
                input.extend_from_slice(&other[from..]);
            }
            _ => {
                let token = self.tokens[self.rng.below(self.tokens.len())].as_bytes();
                let replaced = if self.rng.below(2) == 0 { at..at + len } else { at..at };
                input.splice(replaced, token.iter().copied());
            }
        }
    }
}

/// Returns the offsets of both ends of an input and of the bytes after its separators.
fn boundaries(input: &[u8]) -> Vec<usize> {
    let inner = (1..input.len()).filter(|at| b"\n,;&/ ".contains(&input[at - 1]));
    [0].into_iter().chain(inner).chain([input.len()]).collect()
}

/// Returns the ranges of matching brackets, inner ranges first.
fn groups(input: &[u8]) -> Vec<Range<usize>> {
    let (mut open, mut groups) = (Vec::new(), Vec::new());
    for (at, byte) in input.iter().enumerate() {
        match byte {
            b'[' | b'{' => open.push(at),
            b']' | b'}' => groups.extend(open.pop().map(|start| start..at + 1)),
            _ => {}
        }
    }
    groups
}
