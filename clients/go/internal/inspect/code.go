package inspect

// This file finds the database's code among an error's causes.

import "reflect"

// MySQL's error numbers.
const (
	recordHasChanged = 1020
	deadlock         = 1213
)

// ServerCode returns the SQLSTATE in err's tree, and MySQL's error number. Both are zero if there is none.
func ServerCode(err error) (state string, number uint64) {
	t := treeOf(err)
	if t.isCyclic { // the method SQLState could follow the cycle, and overflow the stack
		return "", 0
	}

	for _, cause := range t.errors {
		if succeeds(func() { state, number = ownCode(cause) }) && state != "" {
			return state, number
		}
	}
	return "", 0
}

func ownCode(err error) (state string, number uint64) {
	// The MySQL driver's error has only fields. Importing it would make every user depend on that driver.
	value := reflect.Indirect(reflect.ValueOf(err))
	if value.Kind() == reflect.Struct && value.Type().Name() == "MySQLError" {
		code := value.FieldByName("SQLState")
		n := value.FieldByName("Number")
		if code.IsValid() && n.CanUint() {
			bytes, _ := code.Interface().([5]byte)
			return string(bytes[:]), n.Uint()
		}
	}

	if coded, ok := err.(interface{ SQLState() string }); ok {
		return coded.SQLState(), 0
	}
	return "", 0
}

// IsRolledBack reports whether the error is a conflict after which MySQL has rolled the whole transaction back.
func IsRolledBack(err error) bool {
	_, number := ServerCode(err)
	return IsRollbackConflict(number)
}

// IsRollbackConflict is [IsRolledBack] for MySQL's error number.
func IsRollbackConflict(number uint64) bool { return number == deadlock || number == recordHasChanged }
