! Declares memory in the way that the command's argument names; each valid way gives the learner 1 to 4.
program declared
  use, intrinsic :: iso_c_binding
  use hpcai
  implicit none
  interface
    subroutine start_mpi() bind(c)
    end subroutine
    subroutine end_mpi() bind(c)
    end subroutine
  end interface
  type cell
    real(c_double) :: rho = 0, force = 0
    integer(c_int32_t) :: kinds(3) = 0
  end type
  type fields
    real(c_double), allocatable :: u(:)
    real(c_float) :: fixed(4)
  end type
  type(hpcai_solver) :: solver
  type(cell), target :: cells(4), plane(2, 2), single(1)
  type(fields), target :: flow
  real(c_double), target :: columns(4, 3), passed(4)
  real(c_double), allocatable, target :: unallocated(:)
  real(c_double), pointer :: pointed(:), remapped(:), from_c(:), component(:)
  character(20) :: way
  integer :: comm

  call start_mpi()
  call hpcai_connect(solver, comm)
  call get_command_argument(1, way)
  select case (way)
  case ("component"); call hpcai_array(solver, "u", HPCAI_ACTION, cells%force)
  case ("plane"); call hpcai_array(solver, "u", HPCAI_OBSERVATION, plane%rho)
  case ("single"); call hpcai_array(solver, "u", HPCAI_OBSERVATION, single%force)
  case ("element"); call hpcai_array(solver, "u", HPCAI_OBSERVATION, cells%kinds(2))
  case ("row"); call hpcai_array(solver, "u", HPCAI_OBSERVATION, columns(2, :))
  case ("reversed"); call hpcai_array(solver, "u", HPCAI_OBSERVATION, passed(4:1:-1))
  case ("unallocated"); call hpcai_array(solver, "u", HPCAI_OBSERVATION, unallocated)
  case ("passed"); call declare(cells%force)
  case ("pointer")
    component => cells%force
    call hpcai_array(solver, "u", HPCAI_OBSERVATION, component)
  case ("associate")
    associate (force => cells%force)
      call hpcai_array(solver, "u", HPCAI_OBSERVATION, force)
    end associate
  end select

  allocate(flow%u(-1:2), pointed(4))
  remapped(1:4) => columns
  call c_f_pointer(c_loc(columns(1, 3)), from_c, [4])
  call hpcai_array(solver, "allocated", HPCAI_OBSERVATION, flow%u)
  call hpcai_array(solver, "fixed", HPCAI_OBSERVATION, flow%fixed)
  call hpcai_array(solver, "pointed", HPCAI_OBSERVATION, pointed)
  call hpcai_array(solver, "remapped", HPCAI_OBSERVATION, remapped)
  call hpcai_array(solver, "column", HPCAI_OBSERVATION, columns(:, 2))
  call hpcai_array(solver, "from_c", HPCAI_OBSERVATION, from_c)
  call declare(passed)
  do while (hpcai_exchange(solver, 0d0, HPCAI_RUNNING) /= HPCAI_STOP)
    passed = [1, 2, 3, 4]
    flow%u(:) = passed
    flow%fixed = [1, 2, 3, 4]
    pointed = passed
    columns = spread(passed, 2, 3)
  end do
  call end_mpi()
contains
  subroutine declare(array)
    real(c_double), pointer, intent(in) :: array(:)
    call hpcai_array(solver, "u", HPCAI_OBSERVATION, array)
  end subroutine
end program
