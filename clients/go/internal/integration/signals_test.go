package integration

// These tests send signals to programs. Each program is this test binary, started again.

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxpgx"
)

const programVariable = "POSTBOX_TEST_PROGRAM"

// runProgram has a handler that finishes when the standard input ends.
func runProgram(name, address, busyName, idleName string) {
	ctx := context.Background()
	pb := postbox.New(postboxpgx.Driver(Must(postboxpgx.NewPool(ctx, address))), Quiet)

	idle := pb.NewConsumer(idleName, nil)
	idle.HandleOther(succeed)

	busy := pb.NewConsumer(busyName, nil)
	busy.HandleOther(func(context.Context, pgx.Tx, *postbox.Message) error {
		fmt.Println("handling")
		return ErrorOf(io.ReadAll(os.Stdin))
	})

	switch name {
	case "alone":
		Check(busy.Run(ctx))
	case "two consumers":
		go busy.Run(ctx)
		Check(idle.Run(ctx))
	case "beside a server":
		go busy.Run(ctx)
		Check(http.ListenAndServe("127.0.0.1:0", nil))
	case "until empty":
		Check(busy.RunUntilEmpty(ctx))
	case "own context":
		caught := make(chan os.Signal, 1)
		signal.Notify(caught, syscall.SIGTERM)

		own, stop := context.WithCancel(ctx)
		defer stop()
		go func() {
			<-caught
			fmt.Println("caught")
			<-caught
			stop()
		}()
		Check(busy.Run(own))
	}

	fmt.Println("returned")
}

type program struct {
	*exec.Cmd
	t     *testing.T
	input io.Closer
	lines *bufio.Scanner
	busy  string
	idle  string
}

// startProgram returns once the program's handler runs.
func startProgram(t *testing.T, name string) *program {
	pool, _ := Connect(t, nil)
	p := &program{t: t, busy: Enqueue(t, pool, "a"), idle: Enqueue(t, pool)}

	ctx, kill := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(kill)

	p.Cmd = exec.CommandContext(ctx, Must(os.Executable()), DatabaseURL(t), p.busy, p.idle)
	p.Env = append(os.Environ(), programVariable+"="+name)
	p.Stderr = os.Stderr
	p.input = Must(p.StdinPipe())
	p.lines = bufio.NewScanner(Must(p.StdoutPipe()))

	Check(p.Start())
	p.expectLine("handling")
	return p
}

func (p *program) expectLine(want string) {
	p.t.Helper()
	p.lines.Scan()
	Equal(p.t, p.lines.Text(), want)
}

// expectCleanEnd lets the handler finish, whose event must then be applied.
func (p *program) expectCleanEnd() {
	p.t.Helper()
	Check(p.input.Close())
	p.expectLine("returned")
	Is(p.t, p.Wait(), nil)

	pool, _ := Connect(p.t, nil)
	Equal(p.t, textOf(p.t, pool, "SELECT count(*) FROM postbox.queue WHERE consumer = $1", p.busy), "0")
}

func TestAConsumerInMainStopsCleanlyOnASignal(t *testing.T) {
	// A child inherits an ignored SIGINT, as under a shell's "&", but not a caught one.
	caught := make(chan os.Signal, 1)
	signal.Notify(caught, os.Interrupt)
	defer signal.Stop(caught)

	for _, sent := range []os.Signal{syscall.SIGTERM, os.Interrupt} {
		p := startProgram(t, "alone")
		Check(p.Process.Signal(sent))
		p.expectCleanEnd()
	}
}

func TestTheConsumerInMainStopsAnotherAndWaitsForIt(t *testing.T) {
	pool, _ := Connect(t, nil)
	p := startProgram(t, "two consumers")
	until(t, "the consumer in main runs", func() bool { return concurrencyOf(t, pool, p.idle) != "" })

	Check(p.Process.Signal(syscall.SIGTERM))
	until(t, "the consumer in main has left", func() bool { return concurrencyOf(t, pool, p.idle) == "" })
	p.expectCleanEnd()
}

func TestASecondSignalEndsTheProgram(t *testing.T) {
	pool, _ := Connect(t, nil)
	p := startProgram(t, "two consumers")
	until(t, "the consumer in main runs", func() bool { return concurrencyOf(t, pool, p.idle) != "" })

	Check(p.Process.Signal(syscall.SIGTERM))
	until(t, "the consumer in main has left", func() bool { return concurrencyOf(t, pool, p.idle) == "" })

	Check(p.Process.Signal(syscall.SIGTERM))
	Equal(t, fmt.Sprint(p.Wait()), "signal: terminated")
}

func TestAProgramThatWouldGoOnKeepsItsDefaultExit(t *testing.T) {
	for _, name := range []string{"beside a server", "until empty"} {
		p := startProgram(t, name)
		Check(p.Process.Signal(syscall.SIGTERM))
		Equal(t, fmt.Sprint(p.Wait()), "signal: terminated")
	}
}

func TestAProgramWithItsOwnContextDecidesWhenToStop(t *testing.T) {
	pool, _ := Connect(t, nil)
	p := startProgram(t, "own context")

	Check(p.Process.Signal(syscall.SIGTERM))
	p.expectLine("caught")

	Receive(t.Context(), pool, p.busy, "b", "text/plain", "")
	p.expectLine("handling")

	Check(p.Process.Signal(syscall.SIGTERM))
	p.expectCleanEnd()
}
