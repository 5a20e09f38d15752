"""An agent keeps its checkpoints and its memories in Quorate, while the leader of its data is killed."""

import operator
from typing import Annotated, TypedDict

import pytest
import redis
from langgraph.checkpoint.redis import RedisSaver
from langgraph.graph import END, START, StateGraph
from langgraph.store.redis import RedisStore
from nodes import running

STEPS, FATAL_STEP = 20, 8
THREAD = {"configurable": {"thread_id": "one"}, "recursion_limit": 2 * STEPS}


class State(TypedDict):
    steps: Annotated[list, operator.add]


def agent(client, on_step):
    """Returns a graph that takes STEPS steps, and stores a memory of each."""
    saver, store = RedisSaver(redis_client=client), RedisStore(client)
    saver.setup()
    store.setup()

    def step(state):
        number = len(state["steps"])
        store.put(("memories",), f"step{number}", {"number": number})
        on_step(number)
        return {"steps": [number]}

    graph = StateGraph(State).add_node(step).add_edge(START, "step")
    graph.add_conditional_edges("step", lambda state: END if len(state["steps"]) == STEPS else "step")
    return graph.compile(checkpointer=saver, store=store)


def test_an_agent_resumes_on_another_node_and_loses_no_checkpoint():
    with running(replicas=3, durability="sync", partitions=None) as cluster:
        leader = next(node for node in (1, 2, 3) if cluster.leads(node))
        first = agent(cluster.connect(leader), lambda number: number == FATAL_STEP and cluster.kill(leader))
        with pytest.raises(Exception) as failure:
            first.invoke({"steps": []}, THREAD, durability="sync")
        assert "onnect" in str(failure.value) or isinstance(failure.value, redis.ConnectionError)

        taken = []
        second = agent(cluster.connect(leader % 3 + 1), taken.append)
        assert second.invoke(None, THREAD, durability="sync")["steps"] == list(range(STEPS))
        assert taken == list(range(FATAL_STEP, STEPS))
        lengths = [len(state.values["steps"]) for state in second.get_state_history(THREAD)]
        assert lengths == [*range(STEPS, -1, -1), 0]
        memories = second.store.search(("memories",), limit=100)
        assert sorted(memory.value["number"] for memory in memories) == list(range(STEPS))
