package postbox;

import static org.assertj.core.api.Assertions.assertThat;

import java.util.List;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Which leases a worker gives up at a pause. A test on a database cannot choose when a reply arrives. */
class HeldLeasesTest {
    private static final Lease PAUSING = new Lease("pausing", List.of());
    private static final Lease OTHER = new Lease("other", List.of());

    private final HeldLeases held = new HeldLeases(() -> 2);

    @BeforeEach
    void beginOneLease() throws InterruptedException {
        held.add(List.of(PAUSING), held.generation());
        held.begin(held.start());
    }

    @Test
    void aPauseReturnsTheWaitingLeasesAndWantsNoneUntilItIsStored() {
        held.add(List.of(OTHER), held.generation());
        held.pauseFor(PAUSING);

        assertThat(held.report().held()).containsOnlyKeys("pausing");
        assertThat(held.dropOverdue()).isTrue();
        assertThat(held.dropOverdue()).isFalse();
        assertThat(held.wanted()).isZero();

        held.finish(PAUSING);
        assertThat(held.wanted()).isPositive();
    }

    @Test
    void aLeaseThatWaitsForAConnectionDoesNotBegin() throws InterruptedException {
        held.add(List.of(OTHER), held.generation());
        Lease started = held.start();
        held.pauseFor(PAUSING);

        assertThat(held.begin(started)).isFalse();
        assertThat(held.report().held()).containsOnlyKeys("pausing");
    }

    @Test
    void theLeasesOfACallThatBeganBeforeAPauseGoBack() {
        long generation = held.generation();
        held.pauseFor(PAUSING);
        held.finish(PAUSING);
        held.add(List.of(OTHER), generation);

        assertThat(held.size()).isZero();
        assertThat(held.dropOverdue()).isTrue();
    }
}
