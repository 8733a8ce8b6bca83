//! Sets and runs of the blocks of a chunk.

pub(crate) fn empty_block_set(block_count: u32) -> Vec<u64> {
    vec![0; block_count.div_ceil(64) as usize]
}

pub(crate) fn set_blocks(set: &mut [u64], first: u32, count: u32) {
    (first..first + count).for_each(|block| set[block as usize / 64] |= 1 << (block % 64));
}

pub(crate) fn clear_blocks(set: &mut [u64], first: u32, count: u32) {
    (first..first + count).for_each(|block| set[block as usize / 64] &= !(1 << (block % 64)));
}

pub(crate) fn has_block(set: &[u64], block: u32) -> bool {
    set[block as usize / 64] & (1 << (block % 64)) != 0
}

/// The first run of at most `count_max` blocks of `first..end` outside the set.
pub(crate) fn run_outside(set: &[u64], first: u32, end: u32, count_max: u32) -> Option<(u32, u32)> {
    let start = (first..end).find(|block| !has_block(set, *block))?;
    let stop = (start..end.min(start + count_max)).find(|block| has_block(set, *block));
    Some((start, stop.unwrap_or(end.min(start + count_max)) - start))
}

/// Sorts runs of blocks and joins those that touch or overlap.
pub(crate) fn merge_runs(mut runs: Vec<(u32, u32)>) -> Vec<(u32, u32)> {
    runs.sort_unstable();
    let mut merged: Vec<(u32, u32)> = Vec::with_capacity(runs.len());
    for (first, count) in runs {
        match merged.last_mut() {
            Some(last) if last.0 + last.1 >= first => last.1 = last.1.max(first + count - last.0),
            _ => merged.push((first, count)),
        }
    }
    merged
}

/// True if a block is in one of these sorted, disjoint runs.
pub(crate) fn is_in_runs(runs: &[(u32, u32)], block: u32) -> bool {
    let before = &runs[..runs.partition_point(|(first, _)| *first <= block)];
    before.last().is_some_and(|(first, count)| block.wrapping_sub(*first) < *count)
}

/// Covers sorted, disjoint runs with at most `count_max` runs, by closing the smallest gaps.
pub(crate) fn widen_runs(runs: &[(u32, u32)], count_max: usize) -> Vec<(u32, u32)> {
    if runs.len() <= count_max {
        return runs.to_vec();
    }
    let mut gaps: Vec<(u32, usize)> =
        runs.windows(2).enumerate().map(|(at, pair)| (pair[1].0 - pair[0].0 - pair[0].1, at)).collect();
    gaps.sort_by(|a, b| b.cmp(a));
    gaps.truncate(count_max - 1);
    let mut kept: Vec<usize> = gaps.into_iter().map(|(_, at)| at).collect();
    kept.sort_unstable();
    let ends = kept.iter().map(|at| runs[*at]).chain(runs.last().copied());
    let starts = runs.first().copied().into_iter().chain(kept.iter().map(|at| runs[at + 1]));
    starts.zip(ends).map(|(start, end)| (start.0, end.0 + end.1 - start.0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_runs_become_few_that_hold_them() {
        let runs = vec![(0, 2), (3, 1), (10, 5), (16, 1), (100, 1), (103, 2)];
        assert_eq!(widen_runs(&runs, 6), runs);
        assert_eq!(widen_runs(&runs, 3), [(0, 4), (10, 7), (100, 5)]);
        assert_eq!(widen_runs(&runs, 2), [(0, 17), (100, 5)]);
        assert_eq!(widen_runs(&runs, 1), [(0, 105)]);
    }

    #[test]
    fn runs_that_touch_become_one() {
        let merged = merge_runs(vec![(9, 1), (0, 2), (2, 3), (4, 4), (20, 1)]);
        assert_eq!(merged, [(0, 8), (9, 1), (20, 1)]);
    }

    #[test]
    fn runs_outside_a_set_are_found_and_bounded() {
        let mut set = empty_block_set(200);
        set_blocks(&mut set, 10, 5);
        set_blocks(&mut set, 100, 64);
        assert_eq!(run_outside(&set, 0, 200, 128), Some((0, 10)));
        assert_eq!(run_outside(&set, 10, 200, 128), Some((15, 85)));
        assert_eq!(run_outside(&set, 20, 200, 16), Some((20, 16)));
        assert_eq!(run_outside(&set, 100, 164, 16), None);
        clear_blocks(&mut set, 120, 1);
        assert_eq!(run_outside(&set, 100, 164, 16), Some((120, 1)));
    }
}
