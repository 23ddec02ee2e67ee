// Package inspect reads a handler's error without trusting its methods, which may panic or lead into a cycle.
package inspect

// depthMax ends the walk through a cycle of causes. No real chain is this long.
const depthMax = 10_000

// succeeds reports whether call has returned without a panic.
func succeeds(call func()) (hasReturned bool) {
	defer func() { _ = recover() }()

	call()
	return true
}

// tree holds an error and its causes, in the order of errors.As.
type tree struct {
	errors   []error
	isCyclic bool
	// hasPanicked means that an error's method Unwrap has panicked.
	hasPanicked bool
}

func treeOf(err error) *tree {
	t := &tree{}
	t.add(err, 0)
	return t
}

func (t *tree) add(err error, depth int) {
	t.isCyclic = t.isCyclic || depth == depthMax
	if err == nil || t.isCyclic {
		return
	}

	t.errors = append(t.errors, err)

	var causes []error
	if !succeeds(func() { causes = unwrap(err) }) {
		t.hasPanicked = true
	}
	for _, cause := range causes {
		t.add(cause, depth+1)
	}
}

func unwrap(err error) []error {
	switch err := err.(type) {
	case interface{ Unwrap() error }:
		return []error{err.Unwrap()}
	case interface{ Unwrap() []error }:
		return err.Unwrap()
	default:
		return nil
	}
}

// As returns the first error of type E in err's tree, as errors.As does.
func As[E error](err error) (found E, ok bool) {
	t := treeOf(err)
	for _, cause := range t.errors {
		if found, ok = cause.(E); ok {
			return found, true
		}

		// The error's own method could follow a cycle for ever.
		if custom, hasMethod := cause.(interface{ As(any) bool }); hasMethod && !t.isCyclic {
			if succeeds(func() { ok = custom.As(&found) }) && ok {
				return found, true
			}
		}
	}
	return found, false
}
