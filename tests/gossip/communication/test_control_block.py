"""Control block layout: packing round-trips, and fields do not overlap."""

from hypothesis import given
from hypothesis import strategies as st

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import RECLAIM_OR_PARITY_BIT, UINT64_MASK, State, WorkerId

sequences = st.integers(0, (1 << 40) - 1)
generations = st.integers(0, (1 << 22) - 1)


@given(sequences, generations)
def test_packing_sequence_number_and_restart_count_round_trips_and_leaves_flag_bit_clear(sequence, generation):
    word = control_block.pack_sequence(sequence, generation)
    assert not word & RECLAIM_OR_PARITY_BIT
    for kept in (word, word | RECLAIM_OR_PARITY_BIT):
        assert kept <= UINT64_MASK
        assert control_block.unpack_sequence(kept) == sequence
        assert control_block.unpack_generation(kept) == generation


@given(st.tuples(generations, sequences), st.tuples(generations, sequences))
def test_packed_values_sort_by_restart_count_then_sequence_number(one, other):
    assert (control_block.pack_sequence(one[1], one[0]) < control_block.pack_sequence(other[1], other[0])) == (
        one < other
    )


@given(st.integers(1, 70))
def test_field_offsets_do_not_overlap(capacity):
    used = [*range(control_block.HEADER_SIZE)]
    for rank in range(capacity):
        used += [control_block.announcement_index(rank)]
        used += [control_block.announcement_index(rank) + control_block.LOAD_TAG + word for word in range(4)]
        blocks = {control_block.details_index(rank, sequence) for sequence in range(4)}
        assert blocks == {control_block.details_index(rank, 0), control_block.details_index(rank, 1)}, (
            "two blocks, used in turn"
        )
        used += [block + word for block in blocks for word in range(control_block.DETAILS_SIZE)]
        acknowledgement = control_block.acknowledgement_index(capacity, rank)
        used += [
            acknowledgement,
            acknowledgement + control_block.RECEIVED_MASS,
            acknowledgement + control_block.RECEIVED_MASS + 1,
        ]
    assert len(used) == len(set(used))
    assert max(used) < control_block.word_count(capacity)
    assert control_block.SNAPSHOT_METADATA + 4 <= control_block.HEADER_SIZE


def test_worker_ids_sort_by_rank_and_states_by_lifecycle_order():
    assert WorkerId(0, 9) < WorkerId(1, 0) < WorkerId(1, 1)
    assert list(State) == sorted(State)
    assert State.ABSENT == 0, "the words of a member that never wrote any"
