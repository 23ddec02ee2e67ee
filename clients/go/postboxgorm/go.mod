// This is a module of its own, so that other users of postbox do not inherit GORM.
module postbox/postboxgorm

go 1.27.0

require (
	gorm.io/driver/postgres v1.6.3
	gorm.io/gorm v1.31.2
	postbox v0.8.0
)

require (
	github.com/jackc/pgpassfile v1.0.0 // indirect
	github.com/jackc/pgservicefile v0.0.0-20240606120523-5a60cdf6a761 // indirect
	github.com/jackc/pgx/v5 v5.14.1 // indirect
	github.com/jackc/puddle/v2 v2.2.4 // indirect
	github.com/jinzhu/inflection v1.0.0 // indirect
	github.com/jinzhu/now v1.1.5 // indirect
	golang.org/x/sync v0.25.0 // indirect
	golang.org/x/text v0.45.0 // indirect
)

replace postbox => ../
