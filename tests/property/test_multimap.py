from hypothesis import example, given
from hypothesis import strategies as st

from spegel_gossip.util.multimap import MAX_TUPLE_LENGTH, MultiMap

VALUES = range(MAX_TUPLE_LENGTH + 2)
CHANGES = st.lists(st.tuples(st.booleans(), st.sampled_from("ab"), st.sampled_from(VALUES)))


@given(CHANGES)
@example([(is_added, "a", value) for is_added in (True, True, False) for value in VALUES])
def test_it_behaves_like_a_dictionary_of_ordered_sets(changes):
    index, model = MultiMap(), {}
    for is_added, key, value in changes:
        if is_added:
            index.add(key, value)
            model.setdefault(key, {})[value] = None
        else:
            index.discard(key, value)
            model.get(key, {}).pop(value, None)
            model = {key: values for key, values in model.items() if values}

        assert list(index.keys()) == list(model)
        assert (key in index) == (key in model)
        assert list(index.get(key)) == list(model.get(key, ()))
